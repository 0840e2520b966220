"""`Client.work`, with threads and with tasks."""

import asyncio
import contextlib
import ctypes
import pickle
import signal
import subprocess
import threading
import time
import types
from concurrent.futures import ThreadPoolExecutor

import broky
import pytest
from conftest import SECONDS, until


@pytest.fixture(params=["threads", "tasks"])
def work(request, client):
    """Runs a blocking handler for the queue `mail`, in a worker of either client, until the end of a block."""

    async def with_tasks(handler, *args, **options):
        async with broky.aio.connect() as other:
            await other.work("mail", lambda job: asyncio.to_thread(handler, job), *args, **options)

    @contextlib.contextmanager
    def running(handler, *args, **options):
        stop = threading.Event()
        with ThreadPoolExecutor() as pool:
            if request.param == "threads":
                worker = pool.submit(client.work, "mail", handler, *args, stop=stop, **options)
            else:
                worker = pool.submit(asyncio.run, with_tasks(handler, *args, stop=stop, **options))
            try:
                until(lambda: worker.done() or has_member(client))
                yield stop
            finally:
                stop.set()
                worker.result(SECONDS)

    return running


def has_member(client):
    with contextlib.suppress(broky.GroupError):
        return client.job_counts("mail").members


def states(client):
    return sorted(job.state for job in client.jobs("mail"))


def test_result_of_the_handler_settles_the_job_unless_the_handler_has(client, work, caplog):
    def handle(job):
        if job.text == "fail":
            raise KeyError(job.attempt)
        if job.text == "later":
            job.postpone(3600)
        if job.text == "never":
            job.dead_letter(error="no such user")

    with work(handle, max_attempts=2, backoff=0.01):
        client.enqueue_many("mail", [("fail", {"name": "bad"}), "later", "never", "good"])
        until(lambda: states(client) == ["dead", "dead", "delayed"])
    assert [job.error for job in client.jobs("mail")] == ["KeyError: 2", "", "no such user"]
    assert "job bad of 'mail' failed in attempt 1" in caplog.text and "Traceback" in caplog.text


@pytest.mark.parametrize(("rate", "held"), [(None, 4), (1000, 3)])
def test_worker_holds_one_spare_job_without_a_rate_and_returns_it_at_a_stop(client, work, rate, held):
    begun, gate = [], threading.Event()
    with work(lambda job: begun.append(job.text) or gate.wait(SECONDS), 3, rate=rate, max_attempts=1) as stop:
        client.enqueue_many("mail", map(str, range(10)))
        until(lambda: len(begun) == 3 and states(client).count("running") == held)
        stop.set()
        until(lambda: states(client).count("running") == 3)
        gate.set()
    assert sorted(begun) == ["0", "1", "2"] and states(client) == ["waiting"] * 7


def test_handler_that_holds_the_gil_keeps_its_job(client, work):
    attempts = []
    with work(lambda job: attempts.append(job.attempt) or ctypes.PyDLL(None).sleep(3), ack_deadline=1.5, max_attempts=1):
        client.enqueue("mail", "x")
        until(lambda: attempts)
        assert "dead" not in states(client)
    assert attempts == [1] and states(client) == []


def test_fair_worker_gives_its_next_handler_to_the_small_tenant(client, work):
    assert client.create_queue("mail", fair=1).definition.options["fair"] == "1"
    assert client.update_group("mail", fair=True).definition.options["fair"] == "true"
    runs = []
    go = threading.Event()
    client.enqueue_many("mail", [("large", {"partition": "large"})] * 3)
    with work(lambda job: runs.append(job.text) or go.wait(SECONDS)):
        until(lambda: runs)
        client.enqueue("mail", "small", partition="small")
        go.set()
        until(lambda: len(runs) == 4)
    assert runs == ["large", "small", "large", "large"]


def test_time_limit_of_an_update_fails_the_run_and_tells_the_handler(client, work):
    jobs = []
    with work(lambda job: jobs.append(job) or until(lambda: job.timed_out), max_attempts=1, name="w"):
        client.enqueue("mail", "x")
        until(lambda: jobs)
        client.update_group("mail", time_limit=0.05)
        until(lambda: states(client) == ["dead"] and jobs[0].timed_out)
    (job,) = pickle.loads(pickle.dumps(list(client.jobs("mail"))))
    assert (job.error, job.failed_by) == ("the run has exceeded its time limit of 50ms", "w")
    assert abs(job.failed_at.timestamp() - time.time()) < 600 and len(job) == 7


def test_worker_stops_when_overdue_handlers_pile_up(client):
    gate = threading.Event()
    client.create_queue("mail", time_limit=0.01, max_attempts=1)
    client.enqueue_many("mail", ["x"] * 200)
    with pytest.raises(broky.StuckHandlersError, match="110 handlers of 'mail'"):
        client.work("mail", lambda job: gate.wait(), 10)
    gate.set()
    until(lambda: all(thread.name != "broky-worker" for thread in threading.enumerate()))
    assert "waiting" in states(client)


def test_worker_logs_a_gap_and_continues(client, work, caplog):
    done = []
    with work(lambda job: done.append(job.text), patterns="k", when_full="drop_oldest", backlog_max=64 << 10, rate=0):
        client.push("k", b"x" * (100 << 10))
        client.push("k", "small")
        until(lambda: "has lost jobs" in caplog.text or states(client) == ["waiting"])
        client.update_group("mail", rate="none")
        until(lambda: "has lost jobs" in caplog.text and done == ["small"])


def test_worker_creates_its_queue_again_in_a_new_cluster(client, broky_node, work, caplog):
    done = []
    with work(lambda job: done.append(job.text), patterns=iter(["k"])):
        broky_node.process.kill()
        broky_node.process.wait()
        broky_node.process = subprocess.Popen([*broky_node.process.args, "--data-dir", "none"], stderr=subprocess.DEVNULL)
        until(lambda: "joins again" in caplog.text and has_member(client))
        client.push("k", "x")
        until(lambda: done == ["x"])


def test_worker_ends_when_joining_again_cannot_help(client, work):
    client.create_queue("mail", max_attempts=2)
    with pytest.raises(broky.GroupError, match="max_attempts"), work(print, max_attempts=3):
        pass


@pytest.mark.parametrize("end", ["drain", "close"])
def test_client_ends_its_worker(client, end):
    client.enqueue("mail", "x", create=True)
    client.work("mail", lambda job: getattr(client, end)())


def test_stop_right_after_the_join_is_no_error(client):
    client.work("mail", print, stop=types.SimpleNamespace(is_set=lambda: has_member(client)))
    assert not has_member(client)


def test_exit_in_a_handler_ends_the_worker_and_uses_no_attempt(client):
    def leave(job):
        raise SystemExit(3)

    client.create_queue("mail", max_attempts=1)
    client.enqueue("mail", "x")
    with pytest.raises(SystemExit, match="3"):
        client.work("mail", leave)
    assert states(client) == ["waiting"]


def test_cancellation_returns_the_job_only_when_it_hits_the_worker(client):
    async def main():
        begun, cleaned = asyncio.Event(), []

        async def handle(job):
            if job.text == "cancels itself":
                raise asyncio.CancelledError
            try:
                begun.set()
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(0.01)
                cleaned.append(job.text)

        async with broky.aio.connect() as other:
            worker = asyncio.create_task(other.work("mail", handle))
            await begun.wait()
            worker.cancel()
            await asyncio.wait([worker])
            assert worker.cancelled() and cleaned == ["hangs"]

    client.create_queue("mail", max_attempts=1)
    client.enqueue_many("mail", ["cancels itself", "hangs"])
    asyncio.run(asyncio.wait_for(main(), SECONDS))
    assert [job.state for job in client.jobs("mail")] == ["dead", "waiting"]


WORKERS = {
    "threads": """
        broky.connect().work("mail", handle)
    """,
    "tasks": """
        async def in_task(job):
            future, loop = asyncio.Future(), asyncio.get_running_loop()
            threading.Thread(target=lambda: handle(job) or loop.call_soon_threadsafe(future.set_result, None), daemon=True).start()
            await future
        async def main():
            async with broky.aio.connect() as client:
                await asyncio.gather(client.work("mail", in_task), client.work("other", in_task))
        asyncio.run(main())
    """,
    "greenlets": """
        from gevent import monkey, socket
        monkey.patch_all()
        broky.connect().work("mail", lambda job: handle(job, socket.wait_read))
    """,
}


@pytest.fixture(params=WORKERS)
def stopping(request, client, script):
    """Starts a program whose handler waits for a line, with a job and a spare one. Returns it after its first signal."""

    def start(number, setup="signal.default_int_handler"):
        client.create_queue("mail", max_attempts=1)
        client.enqueue_many("mail", ["1", "2"])
        program = script(f"""
        import signal, threading
        signal.signal(signal.SIGINT, {setup})
        before = [signal.getsignal(it) for it in (signal.SIGINT, signal.SIGTERM)]
        def handle(job, wait=int):
            print("begun", job.text)
            wait(0)
            os.read(0, 1)
        {WORKERS[request.param]}
        print("restored", before == [signal.getsignal(it) for it in (signal.SIGINT, signal.SIGTERM)])
        """)
        program.expect("begun 1")
        until(lambda: states(client) == ["running", "running"])
        program.send_signal(number)
        until(lambda: states(client) == ["running", "waiting"])
        return program

    return start


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signal_lets_the_running_job_finish(client, stopping, number):
    program = stopping(number)
    program.proceed()
    assert program.finish() == (0, "restored True\n", "") and states(client) == ["waiting"]


def test_second_signal_returns_the_running_job_without_an_attempt(client, stopping):
    program = stopping(signal.SIGTERM)
    program.send_signal(signal.SIGINT)
    program.expect("restored True")
    assert program.wait(SECONDS) == 0 and states(client) == ["waiting", "waiting"]


def test_handler_of_the_program_gets_the_signal_after_the_running_job(client, stopping):
    program = stopping(signal.SIGINT, "lambda *_: os._exit(7)")
    program.proceed()
    assert program.finish()[0] == 7 and states(client) == ["waiting"]


def test_children_of_a_handler_end_at_sigterm(client, script):
    client.enqueue("mail", "x", create=True)
    program = script("""
        import multiprocessing, subprocess
        client, context = broky.connect(), multiprocessing.get_context("fork")
        def handle(job):
            ready = context.Event()
            forked = context.Process(target=lambda: ready.set() or time.sleep(600), daemon=True)
            forked.start()
            ready.wait()
            spawned = subprocess.Popen(["sleep", "600"])
            forked.terminate(), spawned.terminate()
            forked.join()
            print(forked.exitcode, spawned.wait())
            client.drain()
        client.work("mail", handle)
    """)
    assert program.finish()[:2] == (0, "-15 -15\n")


def test_wrong_arguments_create_no_queue(client):
    async def coroutine(job):
        pass

    def generator(job):
        yield

    for error, text, arguments in [
        (TypeError, "handler must be callable", {"handler": "send"}),
        (TypeError, "use broky.aio", {"handler": coroutine}),
        (TypeError, "generator", {"handler": generator}),
        (TypeError, "concurrency must be int", {"concurrency": 1.5}),
        (ValueError, "concurrency must be 1 to", {"concurrency": 0}),
        (TypeError, "stop must be an event", {"stop": True}),
        (TypeError, "'credit'", {"credit": 5}),
        (TypeError, "'retries'", {"retries": 5}),
    ]:
        with pytest.raises(error, match=text):
            client.work("mail", **{"handler": print, **arguments})
    assert client.delete_group("mail") is None and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
