"""The calls with broky's package."""

from __future__ import annotations

from typing import Any

import broky

from checks.bench.matrix.python.plan import EXPECTED, PAYLOAD, PLAN, start


async def connect() -> Broky:
    return Broky(await broky.aio.connect(PLAN.server))


class Broky:
    def __init__(self, client: Any) -> None:
        self.client = client
        self.producer: Any = None

    async def push(self, key: str) -> None:
        await self.client.push(key, PAYLOAD)

    async def batch(self) -> None:
        self.producer = self.producer or self.client.producer()
        for key in PLAN.keys:
            await self.producer.push(key, PAYLOAD)
        await self.producer.flush()

    async def subscribe(self) -> None:
        async def read(messages: Any) -> None:
            async for message in messages:
                EXPECTED.receive(message.payload)

        start(read(await self.client.subscribe(PLAN.pattern)))

    async def replay(self) -> None:
        async with self.client.subscribe(PLAN.pattern, start="earliest") as messages:
            async for message in messages:
                EXPECTED.receive(message.payload)
                if not EXPECTED.count:
                    break

    async def set(self, key: str) -> None:
        await self.client.set_value(key, PAYLOAD)

    async def get(self, key: str) -> object:
        return (await self.client.value(key)).payload

    async def values(self) -> list[bytes]:
        return [value.payload for value in await self.client.values(PLAN.pattern)]

    async def enqueue(self) -> None:
        await self.client.enqueue(PLAN.name, PAYLOAD)

    async def work(self) -> None:
        async def run(job: Any) -> None:
            EXPECTED.receive(job.payload)

        start(self.client.work(PLAN.name, run, PLAN.handlers))

    async def request(self) -> object:
        return (await self.client.request(PLAN.name, PAYLOAD)).payload

    async def respond(self) -> None:
        async def read(requests: Any) -> None:
            async for request in requests:
                start(self.client.reply(request, request.payload))

        start(read(await self.client.subscribe(PLAN.name)))

    async def serve(self) -> None:
        start(self.client.serve(PLAN.name, PLAN.name, lambda request: request.payload))
