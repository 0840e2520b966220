"""The asyncio client, and cancellation."""

import asyncio
import functools
import gc
import inspect
import os
import random
import signal

import broky
import pytest
from conftest import SECONDS, stop


def with_client(test):
    """Runs a coroutine function with a connected client."""

    async def run(**arguments):
        async with broky.aio.connect() as client:
            await asyncio.wait_for(test(client, **arguments), SECONDS)

    def wrapper(**arguments):
        asyncio.run(run(**arguments))

    functools.update_wrapper(wrapper, test)
    wrapper.__signature__ = inspect.Signature(list(inspect.signature(test).parameters.values())[1:])
    return pytest.mark.usefixtures("broky_node")(wrapper)


@pytest.mark.parametrize("name", ["Client", "Producer", "Subscription", "Member"])
def test_both_clients_have_the_same_calls(name):
    def calls(cls):
        public = {name: value for name, value in inspect.getmembers(cls) if not name.startswith("_")}
        assert all(value.__doc__ for value in public.values())
        return {name: callable(value) and list(inspect.signature(value).parameters) for name, value in public.items()}

    assert calls(getattr(broky, name)) == calls(getattr(broky.aio, name))


@with_client
async def test_messages_flow(client):
    numbers = await client.subscribe("numbers")
    async with client.producer(in_flight_bytes_max=2000) as producer:
        tickets = [await producer.push("numbers", str(number)) for number in range(2000)]
        assert len(await asyncio.gather(*(asyncio.ensure_future(tickets[-1]) for _ in range(3)))) == 3
        await producer.send("numbers", "2000")
        assert (await producer.flush()).committed == 2001
    await client.push_batch([broky.Outgoing("numbers", "2001", retain=True)])
    taken = [await numbers.receive(), *await numbers.receive_batch()]
    while len(taken) < 2002:
        taken.append(await numbers.__anext__())
    assert [int(message.text) for message in taken] == list(range(2002))
    assert [value.text for value in await client.values("numbers")] == ["2001"]
    assert len([message async for message in client.subscribe("*", start="earliest", until="now")]) == 2002
    with pytest.raises(broky.ReceiveTimeoutError):
        await numbers.receive(0.01)
    async for topology in client.watch_topology():
        assert topology.nodes == (await client.topology()).nodes
        break


@with_client
async def test_tasks_share_a_member_that_is_not_open_yet(client):
    await client.create_group("work", "jobs")
    await client.update_group("work", max_attempts=0)
    await client.seek_group("work", "live")
    await asyncio.gather(*(client.push("jobs", str(number)) for number in range(100)))
    member, done = client.group("work"), []
    with pytest.raises(RuntimeError, match="await"):
        _ = member.definition

    async def work():
        async for job in member:
            async with job:
                await asyncio.sleep(0)
            done.append(int(job.text))
            if len(done) == 100:
                await member.close()

    await asyncio.gather(*(work() for _ in range(8)))
    assert sorted(done) == list(range(100))


@with_client
async def test_handler_may_wait_or_fail(client):
    async def half(request):
        await asyncio.sleep(0)
        return str(int(request.text) // 2)

    server = asyncio.ensure_future(client.serve("halves", "half", half, start="earliest"))
    replies = await asyncio.gather(*(client.request("half", str(2 * number)) for number in range(50)))
    assert [int(reply.text) for reply in replies] == list(range(50))
    with pytest.raises(broky.ResponderError, match="ValueError"):
        await client.request("half", "tea")
    await client.close()
    await server


@pytest.mark.parametrize("kind", ["subscription", "batches", "member"])
@with_client
async def test_cancelled_reader_loses_no_message(client, kind):
    reader = await (client.group("work", "key", mode="key_affinity") if kind == "member" else client.subscribe("key"))
    taken, cancelled = [], 0

    async def read():
        while True:
            for message in await reader.receive_batch() if kind == "batches" else [await reader.__anext__()]:
                taken.append(int(message.text))
                if kind == "member":
                    assert message.attempt == 1
                    message.ack()

    producer = client.producer()
    while len(taken) < 300:
        task = asyncio.ensure_future(read())
        if cancelled < 300:
            ticket = await producer.push("key", str(cancelled))
            if cancelled % 2:
                await ticket
        for _ in range(random.randrange(6)):
            await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled()
        cancelled += 1
    assert taken == list(range(300))


@with_client
async def test_cancelled_handler_returns_its_job(client):
    member, is_running = await client.group("work", "jobs"), asyncio.Event()
    await client.push("jobs", "long")

    async def work():
        async with await member.receive():
            is_running.set()
            await asyncio.Event().wait()

    task = asyncio.ensure_future(work())
    await is_running.wait()
    task.cancel()
    assert (await member.receive()).attempt == 1


@with_client
async def test_cancelled_push_that_waits_for_room_is_not_stored(client, broky_node):
    producer = client.producer(in_flight_bytes_max=1)
    stop(broky_node)
    await producer.push("key", "first")
    with pytest.raises(asyncio.TimeoutError):
        await asyncio.wait_for(producer.push("key", "cancelled"), 0.05)
    broky_node.process.send_signal(signal.SIGCONT)
    await producer.send("key", "last")
    assert [one.text async for one in client.subscribe("key", start="earliest", until="now")] == ["first", "last"]


@with_client
async def test_busy_producer_lets_other_tasks_run(client):
    producer, other = client.producer(), asyncio.ensure_future(asyncio.sleep(0))
    for _ in range(5000):
        await producer.push("key", "")
    assert other.done()


def test_client_outlives_event_loops_without_leaking_descriptors(broky_node):
    async def connect():
        return await broky.aio.connect()

    def descriptors_after(loops):
        for _ in range(loops):
            asyncio.run(client.push("key", ""))
        gc.collect()
        return len(os.listdir("/dev/fd"))

    client = asyncio.run(connect())
    assert descriptors_after(2) + 10 > descriptors_after(50)
    asyncio.run(client.close())
