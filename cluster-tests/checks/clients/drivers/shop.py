"""The Python side of a site: it calls Celery, runs consumers of Channels, and enqueues and runs plain jobs.

It runs on today's package and on that of the last release. Its input and output are those of driver.mjs.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import threading
import time
from collections.abc import Callable, Coroutine
from typing import Any

import broky
import celery
from channels.generic.websocket import AsyncWebsocketConsumer
from channels.layers import get_channel_layer
from django.conf import settings
from shop_tasks import app

SERVERS = os.environ["SERVERS"]
CLIENT = broky.connect(SERVERS, lazy=True)
LOOP = asyncio.new_event_loop()
OUTPUT = threading.Lock()
STOPS: dict[str, Callable[[], object]] = {}


class Room(AsyncWebsocketConsumer):
    async def connect(self) -> None:
        await self.channel_layer.group_add(self.scope["room"], self.channel_name)
        await self.accept()

    async def disconnect(self, code: int) -> None:
        await self.channel_layer.group_discard(self.scope["room"], self.channel_name)

    async def line(self, event: dict[str, str]) -> None:
        await self.send(event["text"])


class Call:
    """One line of the input. It names a method, and has its options."""

    def __init__(self, line: str) -> None:
        self.request = json.loads(line)
        self.key = self.request["key"]
        self.payload = self.request.get("payload", "")

    def perform(self) -> None:
        try:
            self.emit("result", getattr(self, self.request["call"])(**self.request.get("options", {})))
        except Exception as error:  # noqa: BLE001 - the check judges it
            self.emit("failure", {"code": type(error).__name__, "reason": str(error)})

    def emit(self, kind: str, value: object) -> None:
        with OUTPUT:
            print(json.dumps({"id": self.request["id"], "kind": kind, "value": value}), flush=True)

    def stop(self) -> None:
        STOPS[self.key]()

    def enqueue(self, **options: Any) -> str:
        return CLIENT.enqueue(self.key, self.payload, **options).outcome

    def work(self, concurrency: int) -> None:
        def handle(job: broky.Job) -> None:
            self.emit("run", {"payload": job.text})
            time.sleep(int(job.text.split()[1]) / 1000)
            self.emit("done", job.text)

        stop = threading.Event()
        STOPS[self.request["id"]] = stop.set
        CLIENT.work(self.key, handle, concurrency, stop=stop)

    def task(self, kind: str, size: int = 0, seconds: float = 0, **options: Any) -> None:
        app.tasks[kind].apply_async((self.payload or self.key, size, seconds), task_id=self.key, **options)

    def chord(self, queues: list[str], seconds: list[float]) -> None:
        ids = [f"{self.key}.{number}" for number in range(len(queues))]
        header = [app.signature("late", (id, 0, sleep), task_id=id, queue=queue) for id, queue, sleep in zip(ids, queues, seconds)]
        celery.chord(header, app.signature("collect", (ids,), task_id=self.key), app=app).apply_async()

    def result(self) -> tuple[str, int]:
        text = app.AsyncResult(self.key).get()
        return text.rstrip(), len(text)

    def state(self) -> str:
        return str(app.AsyncResult(self.key).state)

    def revoke(self) -> None:
        app.AsyncResult(self.key).revoke()

    def ping(self, workers: int) -> int:
        return len(app.control.ping(timeout=10, limit=workers))

    def listen(self) -> None:
        """Takes the part of the ASGI server for one WebSocket."""

        async def send(event: dict[str, str]) -> None:
            self.emit("ready" if event["type"] == "websocket.accept" else "message", event.get("text"))

        async def serve() -> None:
            events: asyncio.Queue[dict[str, object]] = asyncio.Queue()
            events.put_nowait({"type": "websocket.connect"})
            close = {"type": "websocket.disconnect", "code": 1000}
            STOPS[self.request["id"]] = lambda: LOOP.call_soon_threadsafe(events.put_nowait, close)
            await Room.as_asgi()({"type": "websocket", "room": self.key}, events.get, send)

        in_loop(serve())

    def group_send(self) -> None:
        in_loop(get_channel_layer().group_send(self.key, {"type": "line", "text": self.payload}))

    def send(self) -> None:
        in_loop(get_channel_layer().send(self.key, {"type": "line", "text": self.payload}))

    def receive(self) -> str:
        return str(in_loop(get_channel_layer().receive(self.key))["text"])


def in_loop(work: Coroutine[Any, Any, Any]) -> Any:
    return asyncio.run_coroutine_threadsafe(work, LOOP).result()


def main() -> None:
    # No message expires during a planned stop.
    config = {"hosts": SERVERS.split(","), "expiry": 3600}
    settings.configure(CHANNEL_LAYERS={"default": {"BACKEND": "broky.channels.BrokyChannelLayer", "CONFIG": config}})
    get_channel_layer()
    app.set_default()
    app.finalize()
    threading.Thread(target=LOOP.run_forever, daemon=True).start()
    for line in sys.stdin:
        threading.Thread(target=Call(line).perform, daemon=True).start()


if __name__ == "__main__":
    main()
