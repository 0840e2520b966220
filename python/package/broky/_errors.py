"""The exceptions. The native module creates them by their names."""

from __future__ import annotations

from ._types import Enqueued, Gap


class Error(Exception):
    """The base of all exceptions of broky. Wrong arguments raise `TypeError` or `ValueError` instead."""

    code: str | None = None
    """The broker's error code, such as "DENIED". A code keeps its meaning in all versions. `None` if there is none."""
    retryable: bool = False
    """Whether the same call can succeed later."""


class ConfigError(Error, ValueError):
    """An address, a certificate, a token, a resume token or a list of patterns is invalid. Nothing was sent."""


class ConnectError(Error, ConnectionError):
    """No node answered. The text has the cause for each address."""


class ClosedError(Error):
    """The client, producer, subscription or member is closed or has ended. Nothing was sent."""


class ForkError(Error):
    """The object is from before a `fork`. It works only in the parent. Create it again in the child. A client does that by itself."""


class InternalError(Error):
    """A bug in broky caused a panic. Open clients may be unusable. A new client works."""


class PushError(Error):
    """A message is not committed, or its outcome is unknown."""


class PushRejectedError(PushError):
    """The message is certainly not stored, so pushing it again cannot store it twice."""


class ConditionFailedError(PushRejectedError):
    """The key's value is not as `if_absent` or `if_offset` demands. Read it again."""


class PushUnknownError(PushError):
    """The message was sent, and no answer arrived in time. Pushing it again may store it twice."""


class SubscribeError(Error):
    """A subscription was refused or has ended. To continue, subscribe with its `resume_token`."""


class GroupError(Error):
    """A group refused a member or a change, or a membership has ended. Other members get the unsettled jobs."""


class StuckHandlersError(Error):
    """A worker has stopped, because too many of its handlers continue after their time limit. Restart the process."""


class EnqueueError(PushError):
    """A job is not enqueued, or its outcome is unknown."""

    outcomes: list[Enqueued | Error] | None = None
    """After `enqueue_many`: the result or the error of each job."""


class EnqueueRejectedError(EnqueueError, PushRejectedError):
    """The group certainly does not have the job. The text has the reason."""


class NoQueueError(EnqueueRejectedError, GroupError):
    """No group has this name. Start a worker, call `create_queue`, or pass `create=True`."""


class QueueFullError(EnqueueRejectedError):
    """The backlog of the group is full. The text names the cause and the cure."""


class EnqueueUnknownError(EnqueueError, PushUnknownError):
    """No node has confirmed the job in time, so the group may have it. A retry is safe if it has a name and a window."""


class GapError(Error):
    """Messages are missing. The subscription or member stays open, and continues after the gap."""

    gap: Gap


class ReceiveTimeoutError(Error, TimeoutError):
    """Nothing arrived within the timeout of `receive`. The subscription or member stays open."""


class RequestError(Error):
    """A request has no reply, or a reply was meant for a message that is not a request."""


class NoReplyError(RequestError, TimeoutError):
    """No reply arrived in time. A slow responder may still process the request."""


class NoResponderError(NoReplyError):
    """No subscription and no group matches the key of the request."""


class ResponderError(RequestError):
    """The responder could not process the request. The text is its reason."""


class LockInUseError(Error):
    """Another holder has the lock."""


class LockLostError(Error):
    """The lock was lost before the `with` block ended. Another holder may have worked at the same time."""
