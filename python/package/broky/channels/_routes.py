"""The routes of groups: which processes and normal channels get a `group_send`.

The route of a process is a lease. The process renews it while it has members, and nothing removes it. So a removal
cannot overtake an addition by another process, and a dead process leaves nothing behind.

After a loss of all copies, the processes need a moment to write their routes again. The first sender that finds the
value `founded` missing marks the cluster as young. While it is young, senders push to all inboxes. An inbox reads a new
cluster from its first message, so it misses none of these.

Routes are missing in two more cases, and `founded` is then missing too:

- A long stop of the cluster ends the leases. `founded` has a shorter lease, which the processes extend but never create.
- The values are full. A process that cannot store a route removes `founded`, and repeats that until the route fits.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable
from typing import NamedTuple

import broky

from ._config import TTL_SECONDS_MAX
from ._link import Link
from ._losses import REPORT_SECONDS, log

LEASE_SECONDS = 120.0
FOUNDED_SECONDS = 60.0
"""Longer than the time between two renewals, and shorter than the rest of a lease at its renewal."""
YOUNG_SECONDS = 30.0


class Targets(NamedTuple):
    """The receivers of a group's message."""

    inboxes: list[str]
    """Their keys."""
    channels: list[str]
    """The normal channels."""


class Routes:
    """Reads and writes the routes of one prefix."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self._keys = link.keys
        self._warning_due = 0.0

    async def targets(self, group: str) -> Targets:
        keys = self._keys
        marked = await self._link.marked(keys.route(group, "*"), keys.founded, keys.young)
        names = [key.partition("/")[2] for key in marked if "/" in key]
        channels = [name for name in names if not name.endswith("!")]
        if keys.founded not in marked:
            await self._mark_young()
        elif keys.young not in marked:
            return Targets([keys.inbox(name[:-1]) for name in names if name.endswith("!")], channels)
        return Targets([keys.everyone], channels)

    async def lease(self, groups: Iterable[str], process: str) -> bool:
        """Returns whether the routes are stored. If not, the process must try again within `YOUNG_SECONDS`."""
        if await self._link.mark_if_room((self._keys.route(group, f"{process}!") for group in groups), LEASE_SECONDS):
            return True
        await self._link.unmark([self._keys.founded])
        if time.monotonic() >= self._warning_due:
            self._warning_due = time.monotonic() + REPORT_SECONDS
            log.warning("the values of the cluster are full, so each group_send goes to all processes until there is room")
        return False

    async def extend_founded(self) -> None:
        await self._link.extend(self._keys.founded, FOUNDED_SECONDS)

    async def add_channel(self, group: str, channel: str, seconds: float) -> None:
        await self._link.mark([self._keys.route(group, channel)], seconds if seconds <= TTL_SECONDS_MAX else None)

    async def discard_channel(self, group: str, channel: str) -> None:
        await self._link.unmark([self._keys.route(group, channel)])

    async def flush(self) -> None:
        await self._link.unmark(await self._link.marked(self._keys.route("*", "*")))

    async def _mark_young(self) -> None:
        # While the values are full, `founded` stays missing, and senders keep pushing to all inboxes.
        with contextlib.suppress(broky.PushRejectedError):
            await self._link.mark([self._keys.young], YOUNG_SECONDS)
            await self._link.mark([self._keys.founded], FOUNDED_SECONDS)
