"""One module-level client inside servers that fork, in daemons, and beside gevent, signals and a second interpreter."""

import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from conftest import SECONDS, long_only, until

from checks.nodes import Processes, get

APPLICATION = """
import os, broky
client = broky.connect()
client.push("parent", str(os.getpid()), retain=True)

def application(request, respond):
    client.push("visits", str(os.getpid()))
    respond("200 OK", [])
    return [b"%d" % os.getpid()]
"""


@pytest.mark.parametrize("server", [
    "gunicorn --preload --workers 2 --threads 4 shop --bind",
    "gunicorn --preload --workers 2 --worker-class gevent shop --bind",
    "pyuwsgi --master --processes 2 --die-on-term --wsgi-file shop.py --http-socket",
])
def test_client_of_the_parent_works_in_the_workers_of_a_server(client, server):
    visits = client.subscribe("visits")
    program, *flags = server.split()
    with Processes() as owner, ThreadPoolExecutor(8) as pool:
        (owner.folder / "shop.py").write_text(APPLICATION)
        address = owner.free_address()
        parent = owner.spawn([Path(sys.executable).with_name(program), *flags, address], cwd=owner.folder)
        workers = set()

        def have_both_workers_answered():
            workers.update(pool.map(lambda _: int(get(address, "/", SECONDS)), range(50)))
            return len(workers) == 2

        try:
            until(lambda: get(address, "/"))
            # A worker of gunicorn misses a SIGTERM while it starts.
            until(have_both_workers_answered)
        finally:
            parent.terminate()
            parent.wait(SECONDS)
    assert client.value("parent").text == str(parent.pid) not in {visits.receive(SECONDS).text for _ in range(50)}


def test_client_works_in_a_forked_pool_and_messages_return_from_it(broky_node, script):
    program = script("""
        import multiprocessing
        client = broky.connect()

        def store(n):
            client.set_value(str(n), "v")
            return client.value(str(n))

        with multiprocessing.get_context("fork").Pool(2) as pool:
            print(*(message.key for message in pool.map(store, range(4))), store(4).key)
    """)
    assert program.finish()[:2] == (0, "0 1 2 3 4\n")


def test_daemon_keeps_its_files(client, script, tmp_path):
    done = client.subscribe("done")
    program = script(f"""
        import daemon, gc, gevent
        client = broky.connect()
        client.push("before", "")
        with daemon.DaemonContext(detach_process=True, working_directory="{tmp_path}"):
            files = [open(f"file-{{n}}", "wb", buffering=0) for n in range(30)]
            broky.connect().push("fresh", "")
            client.push("inherited", "")
            gc.collect()
            for file in files:
                file.write(b"mine")
            client.push("done", "")
    """)
    assert program.finish()[0] == 0
    done.receive(SECONDS)
    assert [file.read_text() for file in tmp_path.glob("file-*")] == ["mine"] * 30


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux identifies a socket by its inode")
def test_child_holds_no_socket_of_its_parent(broky_node, script):
    program = script("""
        import pathlib
        member = broky.connect().group("work", "jobs")
        if os.fork():
            os.wait()
        print(any(path.is_socket() for path in pathlib.Path("/proc/self/fd").iterdir()))
    """)
    assert program.finish()[:2] == (0, "False\nTrue\n")


@pytest.mark.parametrize("patch", ["", "gevent.monkey.patch_all(ssl=False)", "gevent.monkey.patch_socket()"])
def test_wait_lets_other_greenlets_and_timeouts_run(broky_node, script, patch):
    program = script(f"""
        import gevent, gevent.monkey
        {patch}
        client = broky.connect()
        subscription = client.subscribe("key")
        with gevent.Timeout(0.05, False):
            subscription.receive()
        readers = [gevent.spawn(subscription.receive) for _ in range(100)]
        for n in range(100):
            gevent.spawn_later(0.05, client.push, "key", str(n))
        gevent.wait()
        print(sum(int(reader.value.text) for reader in readers))
    """)
    assert program.finish() == (0, "4950\n", "")


@pytest.mark.parametrize("patch", [pytest.param("", marks=long_only), "eventlet.monkey_patch()"])
def test_wait_lets_other_green_threads_of_eventlet_run(broky_node, script, patch):
    program = script(f"""
        import eventlet
        {patch}
        client = broky.connect()
        subscription = client.subscribe("key")
        with eventlet.Timeout(0.05, False):
            subscription.receive()
        readers = [eventlet.spawn(subscription.receive) for _ in range(100)]
        for n in range(100):
            eventlet.spawn_after(0.05, client.push, "key", str(n))
        print(sum(int(reader.wait().text) for reader in readers))
        client.enqueue("q", "job", create=True)
        client.work("q", lambda job: print(job.text) or client.drain(), concurrency=2)
    """)
    assert program.finish()[:2] == (0, "4950\njob\n")


def test_threads_of_broky_take_no_signal(broky_node, script):
    program = script("""
        import signal
        broky.connect().push("key", "")
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        os.kill(os.getpid(), signal.SIGTERM)
        print(signal.sigwait([signal.SIGTERM]).name)
    """)
    assert program.finish() == (0, "SIGTERM\n", "")


def test_second_interpreter_is_refused(script):
    pytest.importorskip("_testcapi")
    program = script("import _testcapi; _testcapi.run_in_subinterp('import broky')")
    assert "interpreter" in program.finish()[2].rpartition("ImportError")[2]


def test_server_replies_to_its_running_request_after_sigterm(client, script):
    client.create_group("work", "price")
    program = script(f"""
        import signal
        client = broky.connect()
        signal.signal(signal.SIGTERM, lambda *_: client.drain())
        client.serve("work", "price", lambda _: signal.raise_signal({signal.SIGTERM.value}) or "17")
    """)
    assert client.request("price", "", timeout=SECONDS).text == "17"
    assert program.finish() == (0, "", "")
