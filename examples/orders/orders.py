"""How the web server and the worker store orders.

Each step of an order is a retained value with the key `order.CUSTOMER.ORDER.STEP`. The customer's page shows all steps. Three
of them are also jobs for the worker. So one push both records a step and schedules the next one.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from datetime import timedelta

import broky

GROUP = "orders"
ATTEMPTS = 3
LIFETIME = timedelta(days=1)


def create_group(client: broky.Client) -> None:
    """From now on, jobs wait for a worker. Repeating the call changes nothing."""
    patterns = ["order.*.placed", "order.*.paid", "order.*.ready"]
    client.create_group(GROUP, patterns, start="earliest", max_attempts=ATTEMPTS, backoff=1, when_full="reject")


@dataclass(frozen=True)
class Order:
    client: broky.Client
    customer: str
    number: str

    def record(self, step: str, text: str, *, delay: float | None = None) -> None:
        """Stores a step once, also when a job runs twice. The page gets it at once, and the worker after the delay."""
        with contextlib.suppress(broky.ConditionFailedError):
            self.client.push(
                self.key(step), text, partition=self.customer, retain=True, if_absent=True, ttl=LIFETIME, delay=delay
            )

    def has(self, step: str) -> bool:
        return self.client.value(self.key(step), partition=self.customer) is not None

    def key(self, step: str) -> str:
        return f"order.{self.customer}.{self.number}.{step}"
