"""A FastAPI service that accepts orders, and bills them in a worker.

    uvicorn service:app --workers 2

Any process can accept an order, and any other can bill it. The invoices are retained values, so all processes see them.
"""

import asyncio
import contextlib
import uuid
from collections.abc import AsyncIterator
from functools import partial

import broky
from fastapi import FastAPI, HTTPException, Request
from pydantic import BaseModel

PRICES = {"chair": 40, "table": 120}
INVOICE_SECONDS = 24 * 3600


class Order(BaseModel):
    """The body of a request, and the payload of a job."""

    customer: str
    item: str
    count: int


class Invoice(BaseModel):
    """The result of a job."""

    customer: str
    total: int


async def bill(client: broky.aio.Client, job: broky.Job) -> None:
    """Stores the invoice of an order. A job can arrive twice; the second invoice then replaces the equal first one."""
    order = Order.model_validate_json(job.payload)
    invoice = Invoice(customer=order.customer, total=PRICES[order.item] * order.count)
    await client.set_value(f"invoices.{job.name}", invoice.model_dump_json(), ttl=INVOICE_SECONDS)


@contextlib.asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[dict[str, broky.aio.Client]]:
    """Connects in each process of the server, and runs the worker beside the requests."""
    async with broky.aio.connect() as client:
        # From now on, the queue collects orders. After three failures, an order goes to the key `failed.orders`.
        await client.create_queue("billing", max_attempts=3, dead_letter_key="failed.orders")
        stop = asyncio.Event()  # the server handles the signals
        worker = asyncio.create_task(client.work("billing", partial(bill, client), concurrency=8, stop=stop))
        yield {"broky": client}
        stop.set()
        await worker


app = FastAPI(lifespan=lifespan)


@app.post("/orders", status_code=202)
async def accept(order: Order, request: Request) -> dict[str, str]:
    """Answers once the order is committed."""
    client: broky.aio.Client = request.state.broky
    number = str(uuid.uuid4())
    try:
        await client.enqueue("billing", order.model_dump_json(), name=number)
    except broky.EnqueueError as error:
        raise HTTPException(503, str(error)) from error
    return {"order": number}


@app.get("/invoices/{number}")
async def invoice(number: uuid.UUID, request: Request) -> Invoice:
    """Returns the invoice of an order. The type of `number` keeps a `*` out of the pattern."""
    client: broky.aio.Client = request.state.broky
    for value in await client.values(f"invoices.{number}"):
        return Invoice.model_validate_json(value.payload)
    raise HTTPException(404, "not billed yet")
