"""The subscription of one process, and the thread that reads it and renews the routes.

The thread has an event loop of its own, because `async_to_sync` ends the caller's loop after each call.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import itertools
import threading
import time
from collections.abc import Iterable

import broky

from . import _routes
from ._config import Config
from ._link import Link
from ._losses import EXPIRED, UNREADABLE, Losses, log
from ._mailboxes import Mailboxes, Waiter, finish, wake
from ._wire import Command, Kind

TICK_SECONDS = 1.0
SWEEP_SECONDS = 10.0
APPLY_SECONDS = 5.0
"""How long a sender waits for its own inbox. The command is committed by then, so the sender does not fail."""


class Inbox:
    """Applies the commands for one process to its mailboxes. Any event loop may call the public methods."""

    def __init__(self, process: str, config: Config, link: Link, routes: _routes.Routes, losses: Losses) -> None:
        self.key = link.keys.inbox(process)
        self.mailboxes = Mailboxes(config, losses, self._announce)
        self.is_open = False
        self._process = process
        self._config = config
        self._link = link
        self._routes = routes
        self._losses = losses
        self._ticket_numbers = itertools.count()
        self._tickets: dict[str, Waiter] = {}
        self._lock = threading.Lock()
        self._opening: concurrent.futures.Future[None] | None = None
        """The first step of the running thread. `None` without a thread."""
        self._reader: asyncio.Task[None] | None = None
        self._fullness: dict[str, bool] = {}
        """The changes that other processes are not told yet. Only the thread uses it."""
        self._renewal_due = 0.0
        self._may_lack_routes = False
        self._lease_end = float("inf")
        self._chores: asyncio.Event

    async def open(self) -> None:
        """Waits until the subscription is open. After a failure, the next call tries again."""
        if self.is_open:
            return
        with self._lock:
            opening = self._opening
            if opening is None:
                opening = self._opening = concurrent.futures.Future()
                opening.set_running_or_notify_cancel()  # so that a cancelled caller does not cancel it for all
                threading.Thread(target=self._run, args=(opening,), name="broky-channels", daemon=True).start()
        await asyncio.wrap_future(opening)

    def stop(self) -> None:
        """Ends the thread, and does not wait."""
        if reader := self._reader:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                reader.get_loop().call_soon_threadsafe(reader.cancel)

    def renew_soon(self) -> None:
        """Stores the routes again before a young cluster begins to rely on them."""
        self._may_lack_routes = True

    async def push_and_apply(self, keys: Iterable[str], command: Command, ttl: float | None = None) -> None:
        """Pushes a command to this inbox, and perhaps to others. Waits until it has its effect in this process."""
        loop = asyncio.get_running_loop()
        ticket = f"{self._process}-{next(self._ticket_numbers)}"
        applied = self._tickets[ticket] = loop.create_future()
        try:
            await self._link.push(keys, command._replace(ticket=ticket).encode(), ttl)
            timer = loop.call_later(APPLY_SECONDS, finish, [applied])
            await applied
            timer.cancel()
        finally:
            del self._tickets[ticket]

    def _run(self, opening: concurrent.futures.Future[None]) -> None:
        failure: BaseException | None = None
        try:
            asyncio.run(self._read(opening))
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - the caller of `open` or the log gets it
            failure = error
        if opening.done() and not isinstance(failure, (asyncio.CancelledError, broky.ClosedError)):
            log.error("the inbox has failed, and loses messages until it opens again: %s", failure, exc_info=failure)
        with self._lock:
            self.is_open = False
            self._opening = None
        if not opening.done():
            opening.set_exception(failure)
        # Each waiting consumer opens the inbox again, or gets the error.
        self.mailboxes.wake_all()

    async def _read(self, opening: concurrent.futures.Future[None]) -> None:
        self._chores = asyncio.Event()
        self._reader = asyncio.current_task()
        self._renewal_due = 0.0
        client, keys = await self._link.client(), self._link.keys
        subscription = await self._link.retrying(
            lambda: client.subscribe(
                [self.key, keys.everyone], partitions=keys.partition, on_gap=self._handle_gap, follow_new_clusters=True
            )
        )
        async with subscription:
            self.is_open = True
            opening.set_result(None)
            await asyncio.gather(self._apply_all(subscription), self._do_chores(), self._keep_time(subscription))

    async def _apply_all(self, subscription: broky.aio.Subscription) -> None:
        while True:
            commands = []
            for message in await subscription.receive_batch():
                try:
                    commands.append(Command.decode(message.payload))
                except (TypeError, ValueError):
                    self._losses.add(UNREADABLE, f"key {message.key}")
            self.mailboxes.apply(commands)
            # The other process may have found no room for the route.
            if any(command.kind is Kind.GROUP_ADD for command in commands):
                self.renew_soon()
            wake(waiter for command in commands if (waiter := self._tickets.get(command.ticket)))

    def _handle_gap(self, gap: broky.Gap) -> None:
        log.warning("this process may have lost messages of its channels and groups: %s", gap)
        self._renewal_due = 0.0
        self._chores.set()

    def _announce(self, channel: str, is_full: bool) -> None:
        def note() -> None:
            self._fullness[channel] = is_full
            self._chores.set()

        if reader := self._reader:
            with contextlib.suppress(RuntimeError):  # the loop is closed, and the value expires
                reader.get_loop().call_soon_threadsafe(note)

    async def _keep_time(self, subscription: broky.aio.Subscription) -> None:
        expired = 0
        sweep_due = time.monotonic() + SWEEP_SECONDS
        while True:
            self._chores.set()
            await asyncio.sleep(TICK_SECONDS)
            if time.monotonic() >= sweep_due:
                self.mailboxes.sweep()
                sweep_due = time.monotonic() + SWEEP_SECONDS
            if (count := subscription.stats.expired - expired) > 0:
                self._losses.add(EXPIRED, "the inbox", count)
                expired += count
            self._losses.report_if_due()

    async def _do_chores(self) -> None:
        """Writes the values of this process. After a failure, it repeats the write at the next tick."""
        is_failing = False
        while True:
            await self._chores.wait()
            self._chores.clear()
            try:
                await self._renew_routes()
                await self._publish_fullness()
                is_failing = False
            except (broky.PushError, broky.SubscribeError, broky.ConnectError) as error:
                if not is_failing:
                    log.warning("cannot store the groups or the full channels of this process, retrying: %s", error)
                is_failing = True
                await asyncio.sleep(TICK_SECONDS)

    async def _renew_routes(self) -> None:
        begun = time.monotonic()
        if self._may_lack_routes:
            self._may_lack_routes = False
            self._renewal_due = min(self._renewal_due, begun + _routes.YOUNG_SECONDS / 3)
        if begun < self._renewal_due:
            return
        self._renewal_due = begun + _routes.LEASE_SECONDS / 3
        groups = self.mailboxes.groups()
        try:
            if await self._routes.lease(groups, self._process):
                await self._routes.extend_founded()
            else:
                self.renew_soon()
        except broky.Error:
            self._renewal_due = 0.0
            raise
        if groups and (late := time.monotonic() - self._lease_end) > 0:
            log.warning("this process has renewed its groups %.0f s too late, and may have lost their messages", late)
        self._lease_end = begun + _routes.LEASE_SECONDS

    async def _publish_fullness(self) -> None:
        changes, self._fullness = self._fullness, {}
        key = self._link.keys.full
        try:
            await self._link.unmark(key(channel) for channel, is_full in changes.items() if not is_full)
            # When this process dies, the value ends with the messages.
            await self._link.mark((key(channel) for channel, is_full in changes.items() if is_full), self._config.expiry)
        except broky.Error:
            self._fullness = {**changes, **self._fullness}
            raise
