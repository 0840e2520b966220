"""Charges and packs orders, and reminds customers to collect them. Several workers can run at the same time."""

import logging
from functools import partial

import broky
from orders import ATTEMPTS, QUEUE, Order

PACKING_SECONDS = 2
REMINDER_SECONDS = 8


class PaymentError(Exception):
    """The bank has not confirmed a payment."""


def handle(client: broky.Client, job: broky.Job) -> None:
    task, customer, number = str(job.name).split(".")
    order = Order(client, customer, number)
    if task == "charge":
        try:
            charge(job.text, job.attempt)
        except PaymentError as error:
            outcome = f"retry-{job.attempt}" if job.attempt < ATTEMPTS else "failed"
            order.show(outcome, f"Payment attempt {job.attempt} of {ATTEMPTS}: {error}")
            job.nack(error=error)  # like any exception in this function, but without a traceback in the log
            return
        order.show("paid", "Paid")
        order.start("pack", job.text, delay=PACKING_SECONDS)
    elif task == "pack":
        # The reminder exists before the customer can collect the order, which cancels it.
        order.start("remind", job.text, delay=REMINDER_SECONDS)
        order.show("ready", "Ready to collect")
    else:
        order.show("reminded", f"Reminder: your {job.text} is waiting")


def charge(item: str, attempt: int) -> None:
    """Simulates a bank. A job can run twice, so give a real bank the order's number as its idempotency key."""
    if item == "piano":
        raise PaymentError("the card is declined")
    if item == "lamp" and attempt == 1:
        raise PaymentError("the bank timed out")


if __name__ == "__main__":
    logging.basicConfig(format="worker: %(message)s")
    with broky.connect(lazy=True) as shop:
        shop.work(QUEUE, partial(handle, shop), concurrency=4, max_attempts=ATTEMPTS)
