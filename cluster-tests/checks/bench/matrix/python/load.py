"""Runs the works with asyncio. ../loads.py describes stdin and stdout, and ../go/load.go the calls of a client."""

from __future__ import annotations

import asyncio
import importlib
import sys
from collections.abc import Awaitable, Callable
from typing import Any

from checks.bench.matrix.python.plan import EXPECTED, PAYLOAD, PLAN

MODULES = {"broky": "with_broky", "jetstream": "with_nats", "nats": "with_nats", "valkey": "with_valkey", "pubsub": "with_valkey"}


async def prepare(connect: Callable[[], Awaitable[Any]]) -> Callable[[str], Awaitable[None]]:
    """Returns one call of the work. Each subscriber, worker and responder has a client of its own."""
    client = await connect()
    if PLAN.work in ("get", "list"):
        for key in PLAN.keys:
            await client.set(key)
    elif PLAN.work == "replay":
        for _ in range(PLAN.messages // len(PLAN.keys)):
            await client.batch()
    elif PLAN.work == "fan-out":
        for _ in range(PLAN.subscribers):
            await (await connect()).subscribe()
    elif role := {"job": "work", "request": "respond", "service": "serve"}.get(PLAN.work):
        await getattr(await connect(), role)()

    async def fan_out(key: str) -> None:
        EXPECTED.count += PLAN.messages * PLAN.subscribers
        await (client.push(key) if PLAN.messages == 1 else client.batch())
        await EXPECTED.wait()

    async def replay(_: str) -> None:
        EXPECTED.count += PLAN.messages
        await client.replay()
        await EXPECTED.wait()

    async def get(key: str) -> None:
        assert await client.get(key) == PAYLOAD

    async def values(_: str) -> None:
        assert await client.values() == [PAYLOAD] * len(PLAN.keys)

    async def job(_: str) -> None:
        EXPECTED.count += 1
        await client.enqueue()

    async def request(_: str) -> None:
        assert await client.request() == PAYLOAD

    calls: dict[str, Callable[[str], Awaitable[None]]] = {
        "batch": lambda _: client.batch(), "fan-out": fan_out, "replay": replay, "get": get, "list": values, "job": job,
        "request": request, "service": request}
    return calls.get(PLAN.work) or getattr(client, PLAN.work)


async def main() -> None:
    call = await prepare(importlib.import_module(f"{__package__}.{MODULES[PLAN.kind]}").connect)

    async def keep_calling(caller: int, calls: int) -> None:
        for number in range(calls):
            await call(PLAN.keys[(caller + number * PLAN.callers) % len(PLAN.keys)])

    while line := await asyncio.to_thread(sys.stdin.readline):
        await asyncio.gather(*(keep_calling(caller, int(line)) for caller in range(PLAN.callers)))
        await EXPECTED.wait()
        print(flush=True)


if __name__ == "__main__":
    asyncio.run(main())
