"""Callbacks, interrupts and busy loops of the calling program, and messages as values."""

import asyncio
import copy
import pickle
import time

import broky
import pytest
from conftest import SECONDS, until


@pytest.fixture
def overrun(client):
    """The name of a group that has lost a job, and has another one."""
    client.create_group("work", "jobs", backlog_max=65536, when_full="drop_oldest")
    client.push_batch(broky.Outgoing("jobs", payload) for payload in (b"x" * 100_000, "next"))
    until(lambda: list(client.jobs("work")))
    return "work"


def test_asynchronous_callback_is_awaited_or_refused(client, overrun):
    async def on_gap(gap):
        await asyncio.sleep(0)
        raise KeyError(gap.messages)

    async def main():
        async with broky.aio.connect() as other:
            async for job in other.group(overrun, on_gap=on_gap):
                job.ack()

    for call in (lambda: client.subscribe("k", on_gap=on_gap), lambda: client.serve("g", "k", on_gap)):
        with pytest.raises(TypeError, match="broky.aio"):
            call()
    with pytest.raises(KeyError, match="1"):
        asyncio.run(asyncio.wait_for(main(), SECONDS))


def test_exception_in_a_callback_does_not_end_the_loop_silently(client, overrun):
    with pytest.raises(RuntimeError, match="StopIteration"):
        list(client.group(overrun, on_gap=lambda _: next(iter(()))))


def test_interrupt_uses_no_attempt(client):
    client.create_group("work", "jobs", max_attempts=1)
    client.push("jobs", "mail")
    for interrupt in (SystemExit, KeyboardInterrupt, asyncio.CancelledError):
        with pytest.raises(interrupt), client.group("work") as member, member.receive(SECONDS):
            raise interrupt
    timeout = type("Timeout", (BaseException,), {})  # as that of gevent
    with pytest.raises(timeout), client.group("work") as member, member.receive(SECONDS):
        raise timeout
    until(lambda: list(client.jobs("work", state="dead")))


def test_settlement_that_cannot_arrive_is_logged(client, caplog):
    member = client.group("work", "jobs")
    client.push("jobs", "mail")
    with member.receive(SECONDS):
        client.close()
    until(lambda: "after its member has closed" in caplog.text)


def test_slow_loop_over_a_backlog_lets_other_tasks_run(client):
    client.push_batch(broky.Outgoing("key", "") for _ in range(100))

    def work():
        time.sleep(0.002)

    async def main():
        order = []
        async with broky.aio.connect() as other:
            async for _ in other.subscribe("key", start="earliest", until="now"):
                asyncio.get_running_loop().call_soon(order.append, " ")
                order.append("x")
                work()
        return "".join(order).split()

    assert max(map(len, asyncio.run(main()))) <= 4


def test_messages_can_be_made_copied_and_pickled(client):
    def fields(message):
        return message.key, message.payload, message.headers, message.priority, message.offset, message.is_retained

    made = broky.Message("k", b"\xff", headers={"h": "1"}, priority=3)
    assert fields(made) == ("k", b"\xff", {"h": b"1"}, 3, 0, False)
    member = client.group("work", "k")
    client.set_value("k", "v")
    for message in (made, client.value("k"), member.receive(SECONDS)):
        for other in (copy.copy(message), copy.deepcopy(message), pickle.loads(pickle.dumps(message))):
            assert (type(other), fields(other)) == (broky.Message, fields(message))
