"""The client of broky, a clustered in-memory push/subscribe broker. `broky.aio` has the same calls for asyncio.

    with broky.connect("n1:7400,n2:7400") as client:
        orders = client.subscribe("orders.*")
        client.push("orders.eu", "one chair")
        print(orders.receive().text)

The client retries pushes without storing them twice, resumes subscriptions, and rejoins groups.
"""

import pkgutil

from . import _native, _process, aio
from ._blocking import Client, Lock, Member, Producer, Subscription, connect
from ._errors import (
    ClosedError,
    ConditionFailedError,
    ConfigError,
    ConnectError,
    Error,
    ForkError,
    GapError,
    GroupError,
    InternalError,
    LockInUseError,
    LockLostError,
    NoReplyError,
    NoResponderError,
    PushError,
    PushRejectedError,
    PushUnknownError,
    ReceiveTimeoutError,
    RequestError,
    ResponderError,
    SubscribeError,
)
from ._native import Job, Message, Outgoing, Ticket, Topology, token_covers
from ._types import (
    Gap,
    GroupChange,
    GroupDefinition,
    JobInfo,
    NodeInfo,
    Outage,
    Position,
    PushNumbers,
    Receipt,
    SubscriptionStats,
    Summary,
)

__all__ = [
    "Client",
    "ClosedError",
    "ConditionFailedError",
    "ConfigError",
    "ConnectError",
    "Error",
    "ForkError",
    "Gap",
    "GapError",
    "GroupChange",
    "GroupDefinition",
    "GroupError",
    "InternalError",
    "Job",
    "JobInfo",
    "Lock",
    "LockInUseError",
    "LockLostError",
    "Member",
    "Message",
    "NoReplyError",
    "NoResponderError",
    "NodeInfo",
    "Outage",
    "Outgoing",
    "Position",
    "Producer",
    "PushError",
    "PushNumbers",
    "PushRejectedError",
    "PushUnknownError",
    "Receipt",
    "ReceiveTimeoutError",
    "RequestError",
    "ResponderError",
    "SubscribeError",
    "Subscription",
    "SubscriptionStats",
    "Summary",
    "Ticket",
    "Topology",
    "aio",
    "connect",
    "token_covers",
]
__version__ = _native.VERSION

# protoc writes generated gRPC code to a folder broky/v1. This package would hide that folder.
__path__ = pkgutil.extend_path(__path__, __name__)

_process.install_hooks()
