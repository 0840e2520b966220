"""How the web server and the worker store orders.

Each step of an order is a retained value with the key `order.CUSTOMER.NUMBER.STEP`, which the customer's page shows. The work is
in jobs with the names `TASK.CUSTOMER.NUMBER`.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from datetime import timedelta

import broky

QUEUE = "orders"
ATTEMPTS = 3
SHOWN_FOR = timedelta(days=1)


@dataclass(frozen=True)
class Order:
    client: broky.Client
    customer: str
    number: str

    def start(self, task: str, item: str, *, delay: float | None = None) -> None:
        """Enqueues a task. When the job before it runs twice, the name and the window make the queue ignore the second call."""
        self.client.enqueue(QUEUE, item, name=self.job_name(task), window=timedelta(minutes=10), delay=delay)

    def cancel(self, task: str) -> None:
        self.client.cancel(QUEUE, self.job_name(task))

    def show(self, step: str, text: str) -> None:
        """Adds a step to the page. A repeated step keeps its first time."""
        with contextlib.suppress(broky.ConditionFailedError):
            self.client.set_value(self.key(step), text, partition=self.customer, if_absent=True, ttl=SHOWN_FOR)

    def has(self, step: str) -> bool:
        return self.client.value(self.key(step), partition=self.customer) is not None

    def key(self, step: str) -> str:
        return f"order.{self.customer}.{self.number}.{step}"

    def job_name(self, task: str) -> str:
        return f"{task}.{self.customer}.{self.number}"
