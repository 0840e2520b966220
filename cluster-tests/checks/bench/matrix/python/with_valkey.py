"""The calls with redis-py, for Valkey. They are those of ../go/valkey.go."""

from __future__ import annotations

from typing import Any

from redis.asyncio import Redis  # type: ignore[import-not-found, unused-ignore]

from checks.bench.matrix.python.plan import AUTHORITY, EXPECTED, PAYLOAD, PLAN, start

Command = tuple[object, ...]


async def connect() -> Valkey:
    host, port = PLAN.server.split(":")
    client = Redis(host=host, port=int(port), protocol=2, socket_timeout=None, ssl=bool(AUTHORITY), ssl_ca_certs=AUTHORITY)
    return Valkey(client) if PLAN.kind == "valkey" else PubSub(client)


class Valkey:
    def __init__(self, client: Any) -> None:
        self.client = client
        self.wait: list[Command] = [("WAIT", PLAN.replicas, 0)] if PLAN.replicas else []

    def add(self, key: str) -> Command:
        return "XADD", PLAN.name, "MAXLEN", "~", PLAN.keep, "*", key, PAYLOAD

    async def write(self, *commands: Command) -> None:
        if len(commands) == 1 and not self.wait:
            await self.client.execute_command(*commands[0])
            return
        pipeline = self.client.pipeline(transaction=False)
        for command in (*commands, *self.wait):
            pipeline.execute_command(*command)
        await pipeline.execute()

    async def push(self, key: str) -> None:
        await self.write(self.add(key))

    async def batch(self) -> None:
        await self.write(*map(self.add, PLAN.keys))

    async def replay(self) -> None:
        for _, fields in await self.client.xrange(PLAN.name):
            EXPECTED.receive(*fields.values())

    async def set(self, key: str) -> None:
        await self.write(("HSET", PLAN.name, key, PAYLOAD))

    async def get(self, key: str) -> object:
        return await self.client.hget(PLAN.name, key)

    async def values(self) -> list[bytes]:
        return list((await self.client.hgetall(PLAN.name)).values())

    async def enqueue(self) -> None:
        await self.write(("XADD", PLAN.name, "*", "job", PAYLOAD))

    async def work(self) -> None:
        async def run() -> None:
            while True:
                (_, jobs), = await self.client.xreadgroup("workers", "one", {PLAN.name: ">"}, count=PLAN.handlers, block=0)
                for _, fields in jobs:
                    EXPECTED.receive(fields[b"job"])
                ids = [job[0] for job in jobs]
                await self.write(("XACK", PLAN.name, "workers", *ids), ("XDEL", PLAN.name, *ids))

        start(run())


class PubSub(Valkey):
    def __init__(self, client: Any) -> None:
        super().__init__(client)
        self.wait = []

    def add(self, key: str) -> Command:
        return "PUBLISH", key, PAYLOAD

    async def subscribe(self) -> None:
        async def read() -> None:
            async for message in messages:
                EXPECTED.receive(message["data"])

        subscription = self.client.pubsub()
        await subscription.psubscribe(PLAN.pattern)
        messages = subscription.listen()
        assert (await messages.__anext__())["type"] == "psubscribe"
        start(read())
