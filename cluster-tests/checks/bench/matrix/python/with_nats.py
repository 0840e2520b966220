"""The calls with nats-py, for NATS core and for JetStream. They are those of ../go/nats.go."""

from __future__ import annotations

import itertools
import ssl
from typing import Any

import nats  # type: ignore[import-not-found, unused-ignore]

from checks.bench.matrix.python.plan import AUTHORITY, EXPECTED, PAYLOAD, PLAN

TIMEOUT_SECONDS = 30
IDS = map(str, itertools.count())


async def connect() -> Core | JetStream:
    client = await nats.connect(PLAN.server, tls=ssl.create_default_context(cafile=AUTHORITY) if AUTHORITY else None)
    return Core(client) if PLAN.kind == "nats" else JetStream(client.jetstream(timeout=TIMEOUT_SECONDS))


async def receive(message: Any) -> None:
    EXPECTED.receive(message.data)


async def echo(request: Any) -> None:
    await request.respond(request.data)


class Core:
    def __init__(self, client: Any) -> None:
        self.client = client

    async def push(self, key: str) -> None:
        await self.client.publish(key, PAYLOAD)

    async def batch(self) -> None:
        for key in PLAN.keys:
            await self.client.publish(key, PAYLOAD)

    async def subscribe(self) -> None:
        await self.listen(cb=receive)

    async def request(self) -> object:
        return (await self.client.request(PLAN.name, PAYLOAD, timeout=TIMEOUT_SECONDS)).data

    async def respond(self) -> None:
        await self.listen(cb=echo)

    async def serve(self) -> None:
        await self.listen(cb=echo, queue="workers")

    async def listen(self, **options: object) -> None:
        await self.client.subscribe(PLAN.pattern, **options)
        # The ping of the first flush can overtake the subscription.
        for _ in range(2):
            await self.client.flush()


class JetStream:
    def __init__(self, stream: Any) -> None:
        self.stream = stream

    async def push(self, key: str) -> None:
        assert not (await self.stream.publish(key, PAYLOAD, headers={"Nats-Msg-Id": next(IDS)})).duplicate

    set = push

    async def batch(self) -> None:
        for answer in [await self.stream.publish_async(key, PAYLOAD, headers={"Nats-Msg-Id": next(IDS)}) for key in PLAN.keys]:
            await answer

    async def subscribe(self) -> Any:
        return await self.stream.subscribe(PLAN.pattern, cb=receive, stream=PLAN.name, ordered_consumer=True)

    async def replay(self) -> None:
        subscription = await self.subscribe()
        await EXPECTED.wait()
        await subscription.unsubscribe()

    async def enqueue(self) -> None:
        await self.push(PLAN.name)

    async def work(self) -> None:
        await self.stream.subscribe(PLAN.name, cb=receive, stream=PLAN.name, queue="workers")
