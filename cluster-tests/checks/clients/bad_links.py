"""The scenarios of scripts/check clients in which a link is slow, or a proxy disturbs a worker."""

from __future__ import annotations

import signal
import socket
import threading
import time
from contextlib import suppress

from checks.clients.language_load import ask, wait_until_empty
from checks.clients.languages import Call, Client, Driver
from checks.clients.stalls import watch_stalls
from checks.nodes import port_of, wait_for

BYTES_PER_SECOND = 50_000
# Needs longer than a client's limit for silence, and than the ack deadline of its queue.
LARGE = "x" * (8 * BYTES_PER_SECOND)


class Link:
    """A slow link to the first server of a client. Subclasses change the answers."""

    def __init__(self, direct: Client, **settings: object) -> None:
        self.port = port_of(direct.settings["servers"][0])
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.client = Client(direct.driver, [f"127.0.0.1:{self.listener.getsockname()[1]}"], **settings)
        self.requests: list[bytes] = []  # the first line of each POST
        threading.Thread(target=self.accept, daemon=True).start()

    def count(self, part: bytes) -> int:
        return sum(part in request for request in self.requests)

    def change(self, request: bytes, answer: bytes) -> bytes:
        """Returns the bytes to pass for a part of an answer. An OSError cuts the connection."""
        return answer

    def accept(self) -> None:
        while True:
            with suppress(ConnectionError):
                ends = (self.listener.accept()[0], socket.create_connection(("127.0.0.1", self.port)))
                request = bytearray()
                threading.Thread(target=self.copy, args=(*ends, request, False), daemon=True).start()
                threading.Thread(target=self.copy, args=(*ends[::-1], request, True), daemon=True).start()

    def copy(self, source: socket.socket, target: socket.socket, request: bytearray, is_answer: bool) -> None:
        with suppress(OSError):
            while data := source.recv(8192):
                if data.startswith(b"POST "):
                    request[:] = data.splitlines()[0]
                    self.requests.append(bytes(request))
                target.sendall(self.change(bytes(request), data) if is_answer else data)
                time.sleep(len(data) / BYTES_PER_SECOND)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


class CutsJoins(Link):
    def change(self, request: bytes, answer: bytes) -> bytes:
        if b"heartbeat" in answer:
            raise ConnectionResetError
        return answer


class BuffersJoins(Link):
    def change(self, request: bytes, answer: bytes) -> bytes:
        return b"" if b"/join?" in request else answer


class BeginsToBufferJoins(BuffersJoins):
    def change(self, request: bytes, answer: bytes) -> bytes:
        return super().change(request, answer) if self.count(b"/take?") else answer


class LosesFirstJob(Link):
    has_lost = False

    def change(self, request: bytes, answer: bytes) -> bytes:
        if b'"receipt"' in answer and not self.has_lost:
            self.has_lost = True
            raise ConnectionResetError
        return answer


class RefusesFirstJoins(Link):
    def change(self, request: bytes, answer: bytes) -> bytes:
        if b"/join?" not in request or self.count(b"/join?") > 3:
            return answer
        body = b'{"code": "NOT_READY", "reason": "the node starts", "retry": true}'
        refusal = b"HTTP/1.1 503 -\r\nconnection: close\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body)
        return refusal if answer.startswith(b"HTTP/") else b""


def early_start(client: Client) -> None:
    link = RefusesFirstJoins(client)
    with watch_stalls(lambda: ask(client, "early-start", "jobs?stale=true")) as longest_stall:
        worker = run_once(client, link, "early-start", "job")
        anonymous = [request for request in link.requests if b"/take?" in request and b"member=" not in request]
        # A worker takes a silent node for a proxy that buffers.
        assert not anonymous or longest_stall() > 2, f"{worker.what} takes jobs without an identity"


def slow_upload(client: Client) -> None:
    assert Link(client, timeoutMs=6000).client("enqueue", "upload", LARGE, create=True).result() == "added"


def slow_download(client: Client) -> None:
    client("setValue", "download", LARGE).result()
    assert Link(client, timeoutMs=6000).client("value", "download").result()["payload"] == LARGE


def slow_take(client: Client) -> None:
    run_once(client, Link(client), "slow-take", LARGE, ackDeadlineMs=6000)


def lost_take(client: Client) -> None:
    worker = run_once(client, LosesFirstJob(client), "lost-take", "job")
    assert "UNREACHABLE" in [error["code"] for error in worker.events["error"]], f"{worker.what} reports no failed take"


def disturbed_join(kind: type[Link], client: Client) -> None:
    link = kind(client)
    worker = run_once(client, link, kind.__name__, "sleep 11000")
    assert link.count(b"/join?") > 1, f"{worker.what} does not join again"


def paused_take(driver: Driver, client: Client) -> None:
    """The answer arrives while the worker is paused for longer than its limit for silence."""
    client("createQueue", "paused-take").result()
    link = Link(Client(driver, client.settings["servers"]))
    with watch_stalls(lambda: ask(client, "paused-take", "jobs?stale=true")) as longest_stall:
        worker = link.client("work", "paused-take")
        wait_for(f"{worker.what} polls", lambda: link.count(b"/take?"))
        driver.process.send_signal(signal.SIGSTOP)
        client("enqueue", "paused-take").result()
        time.sleep(6)
        driver.process.send_signal(signal.SIGCONT)
        assert worker.expect("run")[0]["attempt"] == 1, f"{worker.what}: {worker.events}"
        # The worker rightly reports a node that was silent itself.
        assert not worker.events["error"] or longest_stall() > 1, f"{worker.what}: {worker.events}"


def run_once(client: Client, link: Link, queue: str, payload: str, **options: int) -> Call:
    """A worker behind the link must finish a job in its only attempt."""
    client("createQueue", queue, maxAttempts=1, **options).result()
    client("enqueue", queue, payload).result()
    worker = link.client("work", queue)

    def is_done() -> bool:
        dead = [job.get("error") for job in ask(client, queue, "jobs?state=dead&stale=true").get("jobs", [])]
        assert not dead, f"{worker.what} has lost its job: {dead}"
        assert not worker.ended.wait(0.5), f"{worker.what} has ended with {worker.events['failure']}"
        return bool(worker.events["done"])

    wait_for(f"{worker.what} finishes its job", is_done, 90)
    wait_until_empty(client, queue)
    worker.stop()
    assert [run["attempt"] for run in worker.events["run"]] == [1], f"{worker.what}: {worker.kinds}"
    return worker
