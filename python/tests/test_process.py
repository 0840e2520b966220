"""Ctrl-C, the GIL, `fork`, the interpreter's exit, panics and logs."""

import logging
import signal
import sys

import broky
import pytest
from conftest import SECONDS, stop, until

# Each call waits for a stopped node, and has no deadline that could end it first.
BLOCKED_CALLS = """
    import threading
    forever = float("inf")
    client = broky.connect(connect_timeout=forever, keep_alive=(forever, forever))
    subscription, member = client.subscribe("key"), client.group("work", "key")
    producer = client.producer(in_flight_bytes_max=1, delivery_timeout=forever)
    requests = client.subscribe("ask")
    threading.Thread(target=lambda: client.request("ask", "", timeout=forever), daemon=True).start()
    request = requests.receive()
    client.reply(request, "")
    print("ready")
    input()
    ticket = producer.push("key", "")
    calls = [
        lambda: broky.connect(connect_timeout=forever),
        lambda: client.push("key", ""),
        lambda: client.push_batch([broky.Outgoing("key", "")]),
        lambda: producer.push("key", ""),
        lambda: producer.send("key", ""),
        ticket.result,
        producer.flush,
        lambda: client.subscribe("key"),
        lambda: next(subscription),
        subscription.receive_batch,
        lambda: client.values("key"),
        lambda: client.group("work"),
        lambda: next(member),
        lambda: client.serve("work", "key", str),
        lambda: client.create_group("other", "key"),
        lambda: client.update_group("work"),
        lambda: client.seek_group("work", "live"),
        lambda: client.request("key", "", timeout=forever),
        lambda: client.reply(request, ""),
        client.topology,
        lambda: list(client.watch_topology()),
        producer.close,
        client.close,
    ]
    for number, call in enumerate(calls):
        # The timer is Python code, so it runs only if the call has released the GIL.
        timer = threading.Timer(0.05, os.kill, (os.getpid(), 2))
        try:
            timer.start()
            call()
            sys.exit(f"call {number} has returned")
        except KeyboardInterrupt:
            timer.join()
    print(len(calls), "interrupted")
    os._exit(0)
"""


def test_ctrl_c_from_another_thread_interrupts_every_blocking_call(broky_node, script):
    program = script("    import signal\n    signal.signal(2, signal.default_int_handler)" + BLOCKED_CALLS)
    program.expect("ready")
    stop(broky_node)
    program.proceed()
    assert program.finish() == (0, "23 interrupted\n", "")


@pytest.mark.parametrize("call", ["blocking()", "asyncio.run(with_asyncio())"])
def test_ctrl_c_ends_a_program_whose_node_hangs(broky_node, script, call):
    program = script(f"""
        import signal
        signal.signal(signal.SIGINT, signal.default_int_handler)
        def blocking():
            with broky.connect() as client, client.producer(delivery_timeout=3600) as producer:
                print("ready"); input(); ticket = producer.push("key", ""); print("pushed")
                ticket.result()
        async def with_asyncio():
            # asyncio.run misses a signal that arrives just before its loop sleeps. With any handler, each signal wakes the loop.
            asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, print)
            async with broky.aio.connect() as client, client.producer(delivery_timeout=3600) as producer:
                print("ready"); input(); ticket = await producer.push("key", ""); print("pushed")
                await ticket
        {call}
    """)
    program.expect("ready")
    stop(broky_node)
    program.proceed()
    program.expect("pushed")
    program.send_signal(signal.SIGINT)
    code, _, errors = program.finish()
    assert code == -signal.SIGINT and "KeyboardInterrupt" in errors
    assert "exits with 1 unsettled pushes" in errors


def test_child_of_a_fork_fails_clearly_and_connects_anew(client, script):
    program = script("""
        import gc, warnings
        warnings.simplefilter("ignore", DeprecationWarning)
        client = broky.connect()
        producer, subscription, member = client.producer(), client.subscribe("key"), client.group("work", "jobs")
        ticket = producer.push("jobs", "held")
        job = member.receive()
        if os.fork() == 0:
            calls = [lambda: producer.push("key", ""), lambda: next(subscription), lambda: next(member), job.ack, ticket.result]
            for call in calls:
                try:
                    call()
                except broky.ForkError as error:
                    print("fork" in str(error), end=" ")
            print(job.text)
            del calls, call, client, producer, subscription, member, ticket, job
            gc.collect()
            async def push():
                await (await broky.aio.connect()).push("key", "from the child")
            asyncio.run(push())
            sys.exit()
        assert os.wait()[1] == 0
        print(subscription.receive().text)
        job.ack()
        client.push("jobs", "next")
        print(member.receive().text)
    """)
    assert program.finish() == (0, "True " * 5 + "held\nfrom the child\nnext\n", "")


def test_exit_with_open_clients_sends_pushes_and_acks(client, script):
    client.create_group("work", "jobs")
    client.push("jobs", "done")
    program = script("""
        import threading
        client = broky.connect()
        threading.Thread(target=list, args=(client.subscribe("nothing"),), daemon=True).start()
        member = client.group("work")
        member.receive().ack()
        def main():
            producer = broky.connect().producer()
            for number in range(1000):
                producer.push("key", "dropped producer")
        main()
        producer = client.producer()
        producer.push("key", "open producer")
    """)
    assert program.finish() == (0, "", "")
    assert len(list(client.subscribe("key", start="earliest", until="now"))) == 1001
    client.push("jobs", "next")
    assert client.group("work").receive(SECONDS).text == "next"


def test_exit_reports_unsettled_and_failed_pushes(broky_node, script):
    program = script("""
        client = broky.connect()
        producer = client.producer(message_bytes_max=3 << 20)
        ticket = producer.push("key", b"x" * (2 << 20))
        while not ticket.done():
            time.sleep(0.01)
        print("ready")
        input()
        producer.push("key", "")
        client.producer().push("key", "")
    """)
    program.expect("ready")
    stop(broky_node)
    program.proceed()
    code, _, errors = program.finish()
    assert code == 0 and "exits with 2 unsettled pushes" in errors and "MESSAGE_TOO_LARGE" in errors


def test_panic_becomes_an_exception(broky_node, script):
    program = script("""
        import threading
        def report(call):
            try:
                call()
            except broky.InternalError as error:
                print(error)
        client = broky.connect()
        report(broky._native.provoke_panic(False).wait)
        client.push("key", "still works")
        async def wait_during_panic():
            subscription = await (await broky.aio.connect()).subscribe("key")
            waiting = asyncio.ensure_future(subscription.receive())
            await asyncio.sleep(0)
            report(broky._native.provoke_panic(True).wait)
            await waiting
        report(lambda: asyncio.run(wait_during_panic()))
        report(lambda: client.push("key", ""))
        broky.connect().push("key", "works again")
    """)
    code, output, errors = program.finish()
    assert code == 0, errors
    line = "a bug in broky caused a panic: provoked in the {}; connect again"
    assert output.splitlines() == [line.format("caller"), *[line.format("background")] * 3]


def test_events_of_the_rust_client_reach_logging(broky_node, caplog):
    caplog.set_level(logging.DEBUG, "broky")
    with broky.connect() as client:
        member = client.group("work", "jobs")
        assert member.address == broky_node.address and member.outage is None
        broky_node.process.kill()
        until(lambda: "member lost its stream, joining again" in caplog.text and member.outage)
    assert {(record.name, record.levelname) for record in caplog.records} == {("broky", "DEBUG")}
    assert 'group="work"' in caplog.text


def test_event_loop_without_add_reader_is_woken_as_on_windows(broky_node, script):
    program = script("""
        import gc, threading, broky.aio

        class Loop(asyncio.SelectorEventLoop):
            def add_reader(self, *_):
                raise NotImplementedError

        def relays():
            return sum(thread.name == "broky-wakeups" for thread in threading.enumerate())

        async def main():
            async with await broky.aio.connect() as client:
                orders = await client.subscribe("orders")
                waiting = asyncio.ensure_future(orders.receive())
                await asyncio.gather(*(client.push("orders", "chair") for _ in range(100)))
                print((await waiting).text, relays())

        loop = Loop()
        loop.run_until_complete(main())
        loop.close()
        del loop
        while relays():
            gc.collect()
            time.sleep(0.01)
    """)
    assert program.finish() == (0, "chair 1\n", "")


def test_generated_grpc_code_stays_importable(tmp_path, script, monkeypatch):
    (tmp_path / "broky" / "v1").mkdir(parents=True)
    (tmp_path / "broky" / "v1" / "broky_pb2.py").write_text("NAME = 'generated'")
    monkeypatch.chdir(tmp_path)
    program = script("from broky.v1 import broky_pb2; print(broky_pb2.NAME, broky.connect.__name__)")
    assert program.finish() == (0, "generated connect\n", "")


def test_fixture_says_how_to_get_the_binary(pytester, monkeypatch):
    pytester.makepyfile("def test_push(broky_client): broky_client.push('key', '')")
    monkeypatch.delenv("BROKY_BINARY", raising=False)
    monkeypatch.setenv("PATH", str(pytester.path))
    result = pytester.run(sys.executable, "-m", "pytest", timeout=SECONDS)
    result.assert_outcomes(errors=1)
    result.stdout.fnmatch_lines(["*not on PATH*cargo install*BROKY_BINARY*"])


def test_exit_leaves_a_daemon_thread_in_its_push(script):
    program = script("""
        import socket, threading

        class SlowEnd:
            def __del__(self, sleep=time.sleep):
                sleep(0.3)

        silent = socket.create_server(("127.0.0.1", 0))
        client = broky.connect(f"127.0.0.1:{silent.getsockname()[1]}", lazy=True)
        threading.Thread(target=client.push, args=("k", "x"), daemon=True).start()
        time.sleep(0.3)
        slow = SlowEnd()
    """)
    assert program.finish()[0] == 0


@pytest.mark.parametrize("call", ["broky.connect(address, connect_timeout=1)", "asyncio.run(with_relay())"])
def test_exit_leaves_a_daemon_thread_whose_call_ends_during_the_finalization(script, call):
    program = script(f"""
        import socket, threading

        class SlowEnd:
            def __del__(self, sleep=time.sleep):
                sleep(1.5)

        async def with_relay():
            def unsupported(*_):
                raise NotImplementedError
            asyncio.get_running_loop().add_reader = unsupported
            await broky.aio.connect(address, connect_timeout=1)

        silent = socket.create_server(("127.0.0.1", 0))
        address = f"127.0.0.1:{{silent.getsockname()[1]}}"
        threading.Thread(target=lambda: {call}, daemon=True).start()
        connection = silent.accept()
        sys.slow = SlowEnd()
    """)
    assert program.finish()[0] == 0
