"""The messages and the groups of one process's channels. The inbox's thread fills them, and any event loop reads them.

The thread never waits for a consumer, because one slow consumer would delay all others. So a mailbox has two limits:

- At its capacity it is full. It drops the messages of groups, and `send` raises `ChannelFull`.
- It still takes up to `OVERSHOOT` messages whose drop would be no consumer's fault. These are the messages of a `send`
  that has not seen the full mailbox, and a burst for a consumer that was waiting, such as after a failover.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable

from ._config import Config
from ._losses import EXPIRED, FULL, LEFT, Losses
from ._wire import Command, Kind

OVERSHOOT = 1000
BURST_SECONDS = 5.0

Waiter = asyncio.Future[None]
Letter = tuple[float, bytes]
"""The time at which an event expires, and the packed event. The members of a group share one letter."""


class _Mailbox:
    __slots__ = ("burst_end", "capacity", "is_announced", "letters", "waiters")

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self.letters: deque[Letter] = deque()
        self.waiters: list[Waiter] = []
        self.burst_end = 0.0
        self.is_announced = False
        """Whether other processes are told that the mailbox is full."""


class Mailboxes:
    """A channel takes memory only while it has a message, a waiting consumer, a burst or a group."""

    def __init__(self, config: Config, losses: Losses, announce: Callable[[str, bool], None]) -> None:
        """`announce` gets a channel, and whether it is full. It must not wait."""
        self._config = config
        self._losses = losses
        self._announce = announce
        self._lock = threading.Lock()
        self._boxes: dict[str, _Mailbox] = {}
        self._groups: dict[str, OrderedDict[str, float]] = {}
        """The end of each membership, the earliest first."""

    def take(self, channel: str) -> bytes | Waiter:
        """The next event. Without one, a future that ends when the caller should ask again."""
        with self._lock:
            box = self._boxes.get(channel) or self._create(channel)
            if box.letters:
                self._expire(channel, box, time.monotonic())
            if box.letters:
                body = box.letters.popleft()[1]
                if box.is_announced:
                    self._announce_room(channel, box)
                return body
            waiter = asyncio.get_running_loop().create_future()
            if box.waiters:
                box.waiters = [each for each in box.waiters if not each.done()]
            box.waiters.append(waiter)
            return waiter

    def is_full(self, channel: str) -> bool:
        with self._lock:
            box = self._boxes.get(channel)
            if box is None:
                return False
            self._expire(channel, box, time.monotonic())
            return len(box.letters) >= box.capacity

    def groups(self) -> list[str]:
        with self._lock:
            return list(self._groups)

    def is_member(self, group: str, channel: str) -> bool:
        with self._lock:
            return channel in self._groups.get(group, ())

    def apply(self, commands: Iterable[Command]) -> None:
        woken: list[Waiter] = []
        with self._lock:
            now = time.monotonic()
            for command in commands:
                if command.kind is Kind.GROUP_SEND:
                    self._put_in_group(command.group, (now + self._config.expiry, command.body), now, woken)
                elif command.kind is Kind.SEND:
                    self._put(command.channel, (now + self._config.expiry, command.body), now, woken)
                elif command.kind is Kind.GROUP_ADD:
                    members = self._groups.setdefault(command.group, OrderedDict())
                    members[command.channel] = now + self._config.group_expiry
                    members.move_to_end(command.channel)
                elif command.kind is Kind.GROUP_DISCARD:
                    self._discard(command.group, command.channel)
                elif command.kind is Kind.FLUSH:
                    self._flush()
        wake(woken)

    def wake_all(self) -> None:
        with self._lock:
            waiters = [waiter for box in self._boxes.values() for waiter in box.waiters]
        wake(waiters)

    def sweep(self) -> None:
        """Frees expired messages and memberships, and unused mailboxes."""
        with self._lock:
            now = time.monotonic()
            for group in list(self._groups):
                self._members(group, now)
            for channel, box in list(self._boxes.items()):
                self._expire(channel, box, now)
                if not box.letters and box.burst_end <= now and all(waiter.done() for waiter in box.waiters):
                    del self._boxes[channel]

    def _create(self, channel: str) -> _Mailbox:
        box = self._boxes[channel] = _Mailbox(self._config.capacity_of(channel))
        return box

    def _put(self, channel: str, letter: Letter, now: float, woken: list[Waiter]) -> None:
        box = self._boxes.get(channel) or self._create(channel)
        self._expire(channel, box, now)
        if len(box.letters) >= box.capacity + OVERSHOOT:
            self._losses.add(FULL, f"channel {channel}")
            return
        _append(box, letter, now, woken)
        if len(box.letters) >= box.capacity:
            box.is_announced = True
            self._announce(channel, True)

    def _put_in_group(self, group: str, letter: Letter, now: float, woken: list[Waiter]) -> None:
        for channel in self._members(group, now):
            box = self._boxes.get(channel) or self._create(channel)
            if len(box.letters) >= box.capacity:
                self._expire(channel, box, now)
                if len(box.letters) >= box.capacity + (OVERSHOOT if now < box.burst_end else 0):
                    self._losses.add(FULL, f"channel {channel} of group {group}")
                    continue
            _append(box, letter, now, woken)

    def _members(self, group: str, now: float) -> Iterable[str]:
        """The members of a group, after the removal of the expired ones."""
        while members := self._groups.get(group):
            channel, end = next(iter(members.items()))
            if now < end:
                return members
            self._discard(group, channel)
            self._losses.add(LEFT, f"group {group}")
        return ()

    def _discard(self, group: str, channel: str) -> None:
        if members := self._groups.get(group):
            members.pop(channel, None)
            if not members:
                del self._groups[group]

    def _flush(self) -> None:
        self._groups.clear()
        for channel, box in self._boxes.items():
            box.letters.clear()
            self._announce_room(channel, box)

    def _expire(self, channel: str, box: _Mailbox, now: float) -> None:
        while box.letters and box.letters[0][0] <= now:
            box.letters.popleft()
            self._losses.add(EXPIRED, f"channel {channel}")
            self._announce_room(channel, box)

    def _announce_room(self, channel: str, box: _Mailbox) -> None:
        if box.is_announced and len(box.letters) < box.capacity:
            box.is_announced = False
            self._announce(channel, False)


def wake(waiters: Iterable[Waiter]) -> None:
    """Ends the futures from any thread, with one wake-up for each event loop."""
    by_loop = defaultdict(list)
    for waiter in waiters:
        by_loop[waiter.get_loop()].append(waiter)
    for loop, futures in by_loop.items():
        with contextlib.suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(finish, futures)


def finish(waiters: Iterable[Waiter]) -> None:
    """Ends the futures in their own event loop."""
    for waiter in waiters:
        if not waiter.done():
            waiter.set_result(None)


def _append(box: _Mailbox, letter: Letter, now: float, woken: list[Waiter]) -> None:
    box.letters.append(letter)
    if box.waiters:
        woken += box.waiters
        box.waiters.clear()
        box.burst_end = now + BURST_SECONDS
