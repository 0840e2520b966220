"""Charges and packs orders, and reminds customers to collect them. Several workers can run at the same time."""

import signal
import sys

import broky
from orders import ATTEMPTS, GROUP, Order, create_group

PACKING_SECONDS = 2
REMINDER_SECONDS = 8


class PaymentError(Exception):
    """The bank has not confirmed a payment."""


def main() -> None:
    with broky.connect() as client:
        create_group(client)
        member = client.group(GROUP, on_gap=lambda gap: print(f"worker: jobs are missing ({gap.reason})", flush=True))
        signal.signal(signal.SIGTERM, lambda *_: member.drain())
        for job in member:
            try:
                with job:  # acks the job; after an exception, the group retries it
                    work(client, job)
            except PaymentError as error:
                print(f"worker: {job.key}, attempt {job.attempt}: {error}", flush=True)


def work(client: broky.Client, job: broky.Job) -> None:
    _, customer, number, step = job.key.split(".")
    order = Order(client, customer, number)
    if step == "placed":
        try:
            charge(job.text, job.attempt)
        except PaymentError as error:
            outcome = f"retry-{job.attempt}" if job.attempt < ATTEMPTS else "failed"
            order.record(outcome, f"Payment attempt {job.attempt} of {ATTEMPTS}: {error}")
            raise
        order.record("paid", "Paid", delay=PACKING_SECONDS)
    elif step == "paid":
        order.record("ready", "Ready to collect", delay=REMINDER_SECONDS)
    elif not order.has("collected"):
        order.record("reminded", "Reminder: your order is waiting")


def charge(item: str, attempt: int) -> None:
    """Simulates a bank. A job can run twice, so give a real bank the order's number as its idempotency key."""
    if item == "piano":
        raise PaymentError("the card is declined")
    if item == "lamp" and attempt == 1:
        raise PaymentError("the bank timed out")


if __name__ == "__main__":
    try:
        main()
    except broky.Error as error:  # for example, all nodes have died; run.py restarts the worker
        sys.exit(f"worker: {error}")
