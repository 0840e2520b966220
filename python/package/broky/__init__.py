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
    EnqueueError,
    EnqueueRejectedError,
    EnqueueUnknownError,
    Error,
    ForkError,
    GapError,
    GroupError,
    InternalError,
    LockInUseError,
    LockLostError,
    NoQueueError,
    NoReplyError,
    NoResponderError,
    PushError,
    PushRejectedError,
    PushUnknownError,
    QueueFullError,
    ReceiveTimeoutError,
    RequestError,
    ResponderError,
    StuckHandlersError,
    SubscribeError,
)
from ._native import Job, Message, Outgoing, Ticket, Topology, token_covers
from ._poller import Poller
from ._types import (
    Cancellation,
    Enqueued,
    Gap,
    GroupChange,
    GroupDefinition,
    JobCounts,
    JobInfo,
    NodeInfo,
    Outage,
    Position,
    PushNumbers,
    Receipt,
    Schedule,
    SubscriptionStats,
    Summary,
)

__all__ = [
    "Cancellation",
    "Client",
    "ClosedError",
    "ConditionFailedError",
    "ConfigError",
    "ConnectError",
    "EnqueueError",
    "EnqueueRejectedError",
    "EnqueueUnknownError",
    "Enqueued",
    "Error",
    "ForkError",
    "Gap",
    "GapError",
    "GroupChange",
    "GroupDefinition",
    "GroupError",
    "InternalError",
    "Job",
    "JobCounts",
    "JobInfo",
    "Lock",
    "LockInUseError",
    "LockLostError",
    "Member",
    "Message",
    "NoQueueError",
    "NoReplyError",
    "NoResponderError",
    "NodeInfo",
    "Outage",
    "Outgoing",
    "Poller",
    "Position",
    "Producer",
    "PushError",
    "PushNumbers",
    "PushRejectedError",
    "PushUnknownError",
    "QueueFullError",
    "Receipt",
    "ReceiveTimeoutError",
    "RequestError",
    "ResponderError",
    "Schedule",
    "StuckHandlersError",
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
