"""Helpers of the tests of the Channels layer."""

import asyncio
import functools
import time

import broky
from conftest import SECONDS


def in_loop(test):
    """Runs an asynchronous test with a deadline."""

    @functools.wraps(test)
    def run(*arguments, **fixtures):
        asyncio.run(asyncio.wait_for(test(*arguments, **fixtures), 4 * SECONDS))

    return run


def age(servers, prefix="asgi", **options):
    """Skips the first seconds of a cluster, in which `group_send` ignores the routes and pushes to all processes."""
    with broky.connect(servers, **options) as client:
        client.set_value(f"{prefix}.cluster.founded", "1", partition=prefix)
        client.set_value(f"{prefix}.cluster.young", "", partition=prefix)


def event(number):
    return {"type": "test", "number": number}


async def numbers(layer, channel, count=1):
    """The numbers of the next events."""
    return [(await asyncio.wait_for(layer.receive(channel), SECONDS))["number"] for _ in range(count)]


async def rest(sender, layer, channel):
    """The numbers of all events that are sent so far. A last event shows the end, so no test waits for an absence."""
    await sender.send(channel, event("end"))
    received = []
    while (number := (await numbers(layer, channel))[0]) != "end":
        received.append(number)
    return received


async def member(layer, *groups):
    channel = await layer.new_channel()
    for group in groups:
        await layer.group_add(group, channel)
    return channel


async def eventually(condition):
    """Like `until`, but lets other tasks run."""
    deadline = time.monotonic() + SECONDS
    while not condition():
        assert time.monotonic() < deadline, "the condition did not become true"
        await asyncio.sleep(0.01)
