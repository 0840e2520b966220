"""Compares the layer for Django Channels with channels_redis on Valkey.

    python3 -m venv target/bench && target/bench/bin/pip install './python[channels]' channels_redis
    target/bench/bin/python scripts/bench/channels [--binary target/release/broky] [--valkey-server PATH]

Starts one Valkey server, one broky node, and three broky nodes with three copies, on loopback. One process has a sending and
a receiving layer for each, which share only the broker. Each channel has a task that waits in `receive`. The sender sends
the next message when all channels have received the previous one. The brokers take turns, so that a load on the machine
slows all of them. Prints a Markdown table with the medians.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import statistics
import time
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import broky
from broky.channels import BrokyChannelLayer
from channels_redis.core import RedisChannelLayer

from checks.bench.brokers import Broker, need_binary, need_valkey
from checks.bench.tables import table
from checks.nodes import ROOT

EVENT = {"type": "chat.message", "text": "x" * 100}
KINDS = {"valkey": "channels_redis", "broky": "broky, one node", "broky-3": "broky, three copies"}


class Work(NamedTuple):
    """A row of the table."""

    name: str
    channels: int
    is_group: bool = True
    is_normal: bool = False


WORKS = (
    Work("`group_send` to 1,000 channels", 1000),
    Work("`group_send` to 10 channels", 10),
    Work("`send` to a consumer", 1, is_group=False),
    Work("`send` to a worker", 1, is_group=False, is_normal=True),
)


class Audience:
    """The receivers of one kind of work at one broker."""

    def __init__(self, layers: tuple[Any, Any], work: Work) -> None:
        self.sender, self.receiver = layers
        self.work = work
        self.tasks: list[asyncio.Task[None]] = []
        self.missing = 0
        self.complete = asyncio.Event()

    async def gather(self) -> None:
        for _ in range(self.work.channels):
            channel = "tasks" if self.work.is_normal else await self.receiver.new_channel()
            if self.work.is_group:
                await self.receiver.group_add("room", channel)
            self.tasks.append(asyncio.create_task(self.listen(channel)))
        self.send = partial(self.sender.group_send, "room") if self.work.is_group else partial(self.sender.send, channel)

    async def listen(self, channel: str) -> None:
        while True:
            assert await self.receiver.receive(channel) == EVENT
            self.missing -= 1
            if self.missing == 0:
                self.complete.set()

    async def measure(self, seconds: float) -> float:
        """Returns the messages a second."""
        count, begun = 0, time.perf_counter()
        while (elapsed := time.perf_counter() - begun) < seconds:
            self.missing = self.work.channels
            self.complete.clear()
            await self.send(EVENT)
            await self.complete.wait()
            count += 1
        return count / elapsed

    async def leave(self) -> None:
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)
        await self.receiver.close_pools()
        await self.sender.close_pools()


def new_layers(broker: Broker, prefix: str) -> tuple[Any, Any]:
    if broker.kind == "valkey":
        # The default of newer Redis clients ends a `receive` that waits for 5 s.
        hosts = [{"address": f"redis://{broker.clients[0]}", "socket_timeout": None}]
        return RedisChannelLayer(hosts, prefix), RedisChannelLayer(hosts, prefix)
    # Skips the first 30 s of a cluster, in which `group_send` pushes to all processes.
    with broky.connect(broker.clients) as client:
        client.set_value(f"{prefix}.cluster.founded", "1", partition=prefix)
    return BrokyChannelLayer(broker.clients, prefix), BrokyChannelLayer(broker.clients, prefix)


async def compare(brokers: Mapping[str, Broker], work: Work, runs: int, seconds: float) -> list[str]:
    """Returns the row of the table."""
    audiences = {kind: Audience(new_layers(broker, f"work{WORKS.index(work)}"), work) for kind, broker in brokers.items()}
    rates: dict[str, list[float]] = {kind: [] for kind in brokers}
    for audience in audiences.values():
        await audience.gather()
        await audience.measure(seconds / 4)  # a warm-up
    for _ in range(runs):
        for kind, audience in audiences.items():
            rates[kind].append(await audience.measure(seconds))
    for audience in audiences.values():
        await audience.leave()
    theirs, *ours = (statistics.median(rates[kind]) for kind in KINDS)
    return [work.name, f"{theirs:,.1f}", *(f"{rate:,.1f} ({rate / theirs:.1f}x)" for rate in ours)]


def main() -> None:
    """Runs the command."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binary", type=Path, default=ROOT / "target" / "release" / "broky", help="the broky to run")
    parser.add_argument("--valkey-server", help="the program; default: from PATH")
    parser.add_argument("--runs", type=int, default=5, help="the number of turns of each broker")
    parser.add_argument("--seconds", type=float, default=0.4, help="the length of a turn")
    arguments = parser.parse_args()
    valkey = need_valkey(arguments.valkey_server)
    tools = argparse.Namespace(broky=need_binary(str(arguments.binary)), memory="256MiB", valkey_server=valkey)
    with contextlib.ExitStack() as stack:
        brokers = {kind: stack.enter_context(Broker(kind, tools)) for kind in KINDS}
        rows = [asyncio.run(compare(brokers, work, arguments.runs, arguments.seconds)) for work in WORKS]
    print(table(["messages a second", *KINDS.values()], rows))
