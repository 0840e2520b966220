"""The parts of clients, producers, subscriptions and members that never wait. Blocking code and asyncio share them."""

from __future__ import annotations

import inspect
import os
import sys
import weakref
from typing import Callable, Generic, Protocol, TypeVar

from . import _native
from ._errors import GapError, LockLostError
from ._native import Client, Operation, Producer
from ._options import Seconds
from ._process import log
from ._settings import Settings
from ._types import Gap, GroupDefinition, Outage, SubscriptionStats, Summary

OnGap = Callable[[Gap], object]
Item_co = TypeVar("Item_co", covariant=True)


class BaseClient:
    """The state of a client. In the child of a fork, its first call connects again."""

    def __init__(self, native: Client, settings: Settings) -> None:
        self._settings = settings
        self._is_closed = False
        self._is_draining = False
        self._adopt(native)

    def drain(self) -> None:
        """Lets each `serve` and `work` of this client return after its running jobs. A signal handler can call this."""
        self._is_draining = True
        for member in list(self._serving) if self._process == os.getpid() else ():
            member.drain()

    @property
    def _native(self) -> Client:
        self._follow_fork()
        return self._client

    @property
    def _producer(self) -> Producer:
        self._follow_fork()
        return self._pusher

    def _close(self) -> Operation[None] | None:
        self._is_closed = True
        return self._client.close() if self._process == os.getpid() else None

    def _note_serving(self, member: BaseMember) -> None:
        self._serving.add(member)
        if self._is_draining:
            member.drain()

    def _follow_fork(self) -> None:
        if self._process != os.getpid():
            native = self._settings.connect(lazy=True).wait()
            # Another thread or greenlet may have been faster.
            if self._process != os.getpid():
                self._adopt(native)
                if self._is_closed:
                    native.close().wait()

    def _adopt(self, native: Client) -> None:
        # The producer of `push` has no stream before its first message. It leaves the size check to the nodes.
        self._pusher = native.producer({"positions": True, "message_bytes_max": sys.maxsize})
        self._client = native
        self._serving: weakref.WeakSet[BaseMember] = weakref.WeakSet()
        self._process = os.getpid()


class BaseProducer:
    """The state of a producer."""

    def __init__(self, native: _native.Producer) -> None:
        self._native = native

    @property
    def summary(self) -> Summary:
        """The number of messages with each outcome so far."""
        return self._native.summary()

    @property
    def obstacle(self) -> str | None:
        """Why the producer cannot send now, such as that no node answers. `None` while messages flow."""
        return self._native.obstacle()

    @property
    def back_pressure(self) -> str | None:
        """The latest rejection, while a group with a full backlog slows the producer. It names the group."""
        return self._native.back_pressure()


class Source(Protocol[Item_co]):
    """A native subscription or member."""

    def take(self) -> Item_co | None: ...
    def receive(self, limit: Seconds | None) -> _native.Operation[Item_co]: ...
    def address(self) -> str | None: ...
    def outage(self) -> Outage | None: ...


class BaseReader(Generic[Item_co]):
    """The state of a subscription or a member."""

    _native: Source[Item_co]
    _on_gap: OnGap | None

    @property
    def address(self) -> str | None:
        """The node that serves this reader. `None` during an outage, and after the end."""
        return self._native.address()

    @property
    def outage(self) -> Outage | None:
        """The current outage. `None` while a node serves this reader."""
        return self._native.outage()

    def _report_gap(self, error: GapError) -> object:
        if self._on_gap is None:
            raise error
        return self._on_gap(error.gap)


class BaseSubscription(BaseReader[_native.Message]):
    """The state of a subscription."""

    _native: _native.Subscription

    @property
    def resume_token(self) -> bytes | None:
        """The position after the last message or gap that the program has received, also after `close`.

        Pass it as `start` to continue there. `None` until all initial retained values have arrived.
        """
        return self._native.resume_token()

    @property
    def stats(self) -> SubscriptionStats:
        """The counters of the subscription."""
        return self._native.stats()


class BaseMember(BaseReader[_native.Job]):
    """The state of a member."""

    _native: _native.Member

    @property
    def definition(self) -> GroupDefinition:
        """The group's present patterns and options."""
        return self._native.definition()

    def drain(self) -> None:
        """Takes no new job, and returns the waiting ones. The loop over the member ends when the running ones are settled.

        The call does not wait, so a signal handler can make it.
        """
        self._native.drain()

    def set_credit(self, credit: int) -> None:
        """Changes the number of unsettled jobs that the member may hold, up to 16,384.

        After a lower credit, the group may still send the jobs that the member has allowed before.
        """
        self._native.set_credit(credit)


class BaseLock:
    """The state of a lock."""

    _native: _native.Lock
    _is_released = False
    _is_entered = False

    @property
    def fence(self) -> int:
        """A number that is higher for each later holder. Pass it with each write, so that a storage can reject older ones."""
        return self._native.fence

    @property
    def held(self) -> bool:
        """Whether the lease still runs."""
        return self._native.is_held()

    def _enter(self) -> None:
        if self._is_entered or self._is_released:
            raise RuntimeError("a lock serves one block: call client.lock() for each")
        self._is_entered = True

    def _release(self, *, check: bool = False) -> Operation[None]:
        is_lost = not self.held and not self._is_released
        self._is_released = True
        releasing = self._native.release()
        if check and is_lost:
            raise LockLostError("the lock was lost before the block ended")
        return releasing


def checked_on_gap(on_gap: OnGap | None) -> OnGap | None:
    """Rejects a wrong `on_gap` now, and not at the first gap."""
    if on_gap is not None and not callable(on_gap):
        raise TypeError(f"on_gap must be callable, not {type(on_gap).__name__}")
    return on_gap


def refuse_async(name: str, callback: object) -> None:
    """Rejects a coroutine function, or its result. The blocking client would never run it."""
    if inspect.iscoroutinefunction(callback) or inspect.iscoroutine(callback):
        raise TypeError(f"{name} is asynchronous: use broky.aio")


def decode_message(encoded: bytes, is_retained: bool) -> _native.Message:
    """Pickled messages name this function, so it must keep its name."""
    return _native.Message._decode(encoded, is_retained)


def is_interrupt(kind: type[BaseException] | None) -> bool:
    """Whether Ctrl-C, a cancellation or `sys.exit` has ended a block.

    The block then does not wait for its pushes, which could take the whole delivery timeout. They continue in the
    background.
    """
    return kind is not None and not issubclass(kind, Exception)


def expects_reply(message: _native.Message) -> bool:
    """Whether `serve` can reply to a message. Logs the other messages."""
    if not message.is_request:
        log.warning("ignoring a message with the key %r: it is not a request", message.key)
        return False
    return True


def log_gap(gap: Gap) -> None:
    """The `on_gap` of `serve`. The senders of lost requests get a timeout."""
    log.warning("requests are lost: %s", gap)


def report_handler_failure(request: _native.Message, error: Exception) -> str:
    """Logs the exception of a request's handler, and returns the reason for the requester."""
    log.error("the handler of %r failed", request.key, exc_info=error)
    return f"{type(error).__name__}: {error}"
