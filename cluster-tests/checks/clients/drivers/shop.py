"""A shop for `broky chaos`, with one mistake or none: shop.py MISTAKE SECONDS FOLDER.

With stock gRPC, it pushes "created" and then "paid" for each order, ten messages a second. A reader checks their order, and a worker
charges each paid order. All progress is in files, so the shop can start again after a crash.
"""

import os
import sys
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
import pubsub_pb2 as pb
from nodes import call, retry

MISTAKE = sys.argv[1]
FOLDER = Path(sys.argv[3])
WORK_SECONDS = 0.05
# So many empty takes outlast the deadline of a job that a killed worker has held.
EMPTY_TAKES = 4


def end(code: int, reason: str) -> None:
    print(reason, file=sys.stderr, flush=True)
    os._exit(code)


def lines_of(name: str) -> list[str]:
    return (FOLDER / name).read_text().split() if (FOLDER / name).exists() else []


def append(name: str, line: object) -> None:
    with (FOLDER / name).open("a") as file:
        file.write(f"{line}\n")


def push(event: str, order: int) -> None:
    def attempt(broky: Any) -> None:
        key = str(uuid.uuid4()) if MISTAKE == "key-in-retry" else f"{event}-{order}"
        request = pb.PushRequest(key=f"orders.{event}", key_partition="orders", payload=b"%d" % order, retry_key=key)
        try:
            broky.Push(request, timeout=5)
        except grpc.RpcError as error:
            if MISTAKE != "timeout-is-success" or error.code() != grpc.StatusCode.DEADLINE_EXCEEDED:
                raise

    retry(attempt, quiet=True)


def sell(until: float) -> None:
    order = len(lines_of("sold"))
    background = ThreadPoolExecutor(1)
    while time.time() < until:
        creation = background.submit(push, "created", order)
        # The first push also connects, which could take long without any fault.
        if MISTAKE != "no-wait" or order == 0:
            creation.result()
        time.sleep(0.1)
        push("paid", order)
        append("sold", order)
        order += 1
        time.sleep(0.1)


class Reader:
    def __init__(self) -> None:
        self.count = 0
        self.request = pb.SubscribeRequest(patterns=["orders.*"], start="EARLIEST")

    def read(self, broky: Any) -> None:
        for batch in broky.Subscribe(self.request, timeout=5):
            for message in batch.messages:
                expected = (("orders.created", "orders.paid")[self.count % 2], self.count // 2)
                if (message.key, int(message.payload)) != expected:
                    end(3, f"{message.key} {int(message.payload)} has come instead of {expected}")
                self.count += 1
            self.request.resume_token = batch.resume_token


def charge(order: str) -> None:
    if order in lines_of("charged"):
        if MISTAKE == "charges-twice":
            end(3, f"order {order} is charged twice")
        return
    time.sleep(WORK_SECONDS)
    append("charged", order)


def work(seller: threading.Thread) -> None:
    options = {"start": "earliest", "ack_deadline_ms": "5000"}
    take = pb.TakeRequest(group="billing", patterns=["orders.paid"], options=options, member=str(uuid.uuid4()))
    empty_takes = 0
    while seller.is_alive() or set(lines_of("sold")) - set(lines_of("charged")):
        take.sequence += 1
        is_sold_out = not seller.is_alive()
        jobs = call("Take", take).jobs
        empty_takes = empty_takes + 1 if is_sold_out and not jobs else 0
        if empty_takes == EMPTY_TAKES:
            end(3, f"these orders are not charged: {set(lines_of('sold')) - set(lines_of('charged'))}")
        for job in jobs:
            ack = pb.SettleRequest(group=take.group, member=take.member, receipts=[job.receipt])
            if MISTAKE == "acks-first":
                call("Settle", ack)
            charge(job.message.payload.decode())
            if MISTAKE != "acks-first":
                call("Settle", ack)


def main() -> None:
    threading.excepthook = lambda failure: end(4, f"a thread has failed: {failure.exc_value!r}")
    FOLDER.mkdir(exist_ok=True)
    append("ends", time.time() + float(sys.argv[2]))
    reader = Reader()
    threading.Thread(target=retry, args=(reader.read, True), daemon=True).start()
    seller = threading.Thread(target=sell, args=(float(lines_of("ends")[0]),))
    seller.start()
    work(seller)
    while reader.count < 2 * len(lines_of("sold")):
        time.sleep(0.1)
    end(0, f"{len(lines_of('sold'))} orders are charged once")


main()
