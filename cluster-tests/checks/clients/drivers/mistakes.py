"""A program for `broky chaos`, with one mistake or none: mistakes.py MISTAKE SECONDS.

It pushes numbers with stock gRPC, and reads them back. It fails when a number is repeated, is missing without a gap, or comes too late.
"""

import os
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import grpc
import pubsub_pb2 as pb
import pubsub_pb2_grpc

MISTAKE = sys.argv[1]
END = time.monotonic() + float(sys.argv[2])
# The fault `gap` lasts until its flood is stored, which takes long on a busy host.
PATIENCE_SECONDS = 120 if MISTAKE in ("ignores-gaps", "heeds-gaps") else 25
SERVERS = os.environ["BROKY_SERVER"].split(",")[:1 if MISTAKE == "one-address" else None]
OPTIONS = [("grpc.service_config", Path("service_config.json").read_text()), ("grpc.default_authority", "broky"),
           ("grpc.use_local_subchannel_pool", 1)]


def end(code: int, reason: str) -> None:
    print(reason, file=sys.stderr, flush=True)
    os._exit(code)


def keep_calling(call: Callable[[Any], None]) -> None:
    while True:
        try:
            with grpc.insecure_channel("ipv4:" + ",".join(SERVERS), OPTIONS) as channel:
                return call(pubsub_pb2_grpc.PubSubStub(channel))
        except grpc.RpcError as error:
            if MISTAKE == "no-reconnect":
                end(3, f"a call has failed: {error.code()}")


class Feed:
    def __init__(self) -> None:
        self.pushed = 0
        self.received = 0
        self.received_at = time.monotonic()
        self.has_gap = False
        self.is_subscribed = threading.Event()
        self.request = pb.SubscribeRequest(patterns=["numbers"])

    def push(self, broky: Any) -> None:
        self.is_subscribed.wait()
        while True:
            number = str(self.pushed + 1)
            broky.Push(pb.PushRequest(key="numbers", payload=number.encode(), retry_key="" if MISTAKE == "no-retry-key" else number), timeout=5)
            self.pushed += 1
            time.sleep(0.05)

    def read(self, broky: Any) -> None:
        # A deadline would expose the first two mistakes without any fault.
        for batch in broky.Subscribe(self.request, timeout=None if MISTAKE in ("no-token", "no-reconnect", "no-deadline") else 10):
            self.is_subscribed.set()
            self.has_gap |= bool(batch.gaps) and MISTAKE != "ignores-gaps"
            for message in batch.messages:
                self.take(int(message.payload))
            if MISTAKE != "no-token":
                self.request.resume_token = batch.resume_token

    def take(self, number: int) -> None:
        if number <= self.received or (number > self.received + 1 and not self.has_gap):
            end(3, f"{number} follows {self.received}")
        self.received = number
        self.received_at = time.monotonic()
        self.has_gap = False
        if self.received_at > END:
            end(0, f"{number} numbers have arrived")


feed = Feed()
for task in (feed.push, feed.read):
    threading.Thread(target=keep_calling, args=(task,), daemon=True).start()
while time.monotonic() < feed.received_at + PATIENCE_SECONDS:
    time.sleep(0.2)
end(3 if MISTAKE in ("one-address", "no-deadline") else 4, f"no number follows {feed.received}")
