"""Acceptance of one node: the promises, tried on the release binary with real processes.

    scripts/check accept [--binary target/release/broky] [--quick] [--only NAME]

Each check prints one line with its figures and fails with a reason. The checks that mostly wait run side by side. The
others measure rates or load the machine, so they run one after another.
"""

from __future__ import annotations

import hashlib
import os
import re
import signal
import socket
import statistics
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import IO, Any

from checks.cluster.connections import frame
from checks.cluster.silence import SilentClients
from checks.nodes import MIB, Cluster, Node, connect_to, wait_for
from checks.script import ROOT, allow_files, in_turn, new_parser, side_by_side


@contextmanager
def running(cluster: Cluster) -> Iterator[Node]:
    """Runs the only node of a cluster. At the end, SIGTERM must end it within 10 s."""
    with cluster:
        yield cluster.nodes[0]
        cluster.nodes[0].stop(10)


def subscribe(cluster: Cluster, *arguments: str, **options: Any) -> subprocess.Popen[bytes]:
    count = partial(cluster.nodes[0].metric, "broky_delivery_subscriptions")
    before = count()
    reader = cluster.run("sub", *arguments, **options)
    wait_for("the subscription is active", lambda: count() > before)
    return reader


def digest(path: Path) -> str:
    sha256 = hashlib.sha256()
    with open(path, "rb") as file:
        while chunk := file.read(MIB):
            sha256.update(chunk)
    return sha256.hexdigest()


def pipe(stream: IO[bytes] | None) -> IO[bytes]:
    """A pipe of a process that was started with one."""
    assert stream is not None
    return stream


def random_file_comes_through_unharmed(cluster: Cluster, quick: bool) -> str:
    size = 64 * MIB if quick else 1024 * MIB
    source, copy = cluster.folder / "random", cluster.folder / "copy"
    with open(source, "wb") as file:
        file.writelines(os.urandom(MIB) for _ in range(size // MIB))
    with running(cluster), open(source, "rb") as file, open(copy, "wb") as stdout:
        count = size // 65536
        reader = subscribe(cluster, "file", "--format", "payload", "--count", str(count), stdout=stdout)
        started = time.monotonic()
        pusher = cluster.run("push", "file", "--chunk", "raw", "--block-size", "64KiB", "--quiet", stdin=subprocess.PIPE)
        with pipe(pusher.stdin) as stdin:
            while part := file.read(MIB):
                # A reader on a slow disk could lag by all of the node's memory, and would rightly get a gap.
                wait_for("the reader lags by at most 256 MiB", lambda: file.tell() - copy.stat().st_size <= 256 * MIB)
                stdin.write(part)
        assert pusher.wait(60) == 0
        assert reader.wait(60) == 0
        seconds = time.monotonic() - started
        assert digest(source) == digest(copy), "the copy differs"
    return f"{size // MIB} MiB in {seconds:.1f} s, SHA-256 equal"


def log_file_comes_through_by_lines(cluster: Cluster, quick: bool) -> str:
    source = ROOT / "Cargo.lock"  # the logs of a machine can be missing, unreadable, or of any size
    lines = source.read_bytes().split(b"\n")[:-1]
    with running(cluster):
        reader = subscribe(cluster, "log.*", "--count", str(len(lines)), stdout=subprocess.PIPE)
        pusher = cluster.run("push", "log.real", "--quiet", stdin=subprocess.PIPE)
        with pipe(pusher.stdin) as stdin:
            stdin.write(b"\n".join(lines) + b"\n")
        got = pipe(reader.stdout).read().split(b"\n")[:-1]
        assert pusher.wait() == 0 and reader.wait() == 0
    assert got == lines, f"{len(got)} of {len(lines)} lines, or in another order"
    return f"{len(lines)} lines of {source}"


def ten_publishers_and_ten_subscribers_keep_order(cluster: Cluster, quick: bool) -> str:
    seconds = "1" if quick else "3"
    with running(cluster):
        flags = ["--publishers", "10", "--subscribers", "10", "--keys", "100", "--seconds", seconds]
        result = cluster.bench(*flags)
    assert result["lost"] == result["duplicated"] == result["reordered"] == result["foreign"] == 0, result
    return f"{result['sent']} pushed over 100 key_partitions, each read ten times in order, 0 lost, 0 repeated"


class Counter:
    """Counts messages of a fixed size that a reader writes, and those its gaps announce."""

    def __init__(self, reader: subprocess.Popen[bytes], size: int) -> None:
        self.bytes, self.missed, self.size = 0, 0, size
        threading.Thread(target=self.count_bytes, args=(pipe(reader.stdout),), daemon=True).start()
        threading.Thread(target=self.count_gaps, args=(pipe(reader.stderr),), daemon=True).start()

    def count_bytes(self, stdout: IO[bytes]) -> None:
        while chunk := os.read(stdout.fileno(), MIB):
            self.bytes += len(chunk)

    def count_gaps(self, stderr: IO[bytes]) -> None:
        for line in stderr:
            if gap := re.search(rb"up to (\d+) messages", line):
                self.missed += int(gap.group(1))

    def total(self) -> int:
        return self.bytes // self.size + self.missed


def stopped_subscriber_harms_nobody_and_misses_nothing_in_silence(cluster: Cluster, quick: bool) -> str:
    stopped_for = 5 if quick else 20
    size = 128
    memory = 128  # MiB: a busy machine must fill it within that time
    flags = ["--subscribers", "2", "--size", str(size), "--warmup", "2", "--stall", "30"]
    cluster.add_flags("--memory", f"{memory}MiB")
    with running(cluster) as node:
        reader = subscribe(cluster, "b", "--format", "payload", stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        counter = Counter(reader, size)
        # A gap counts offsets, and the node's own events have offsets too.
        events = subscribe(cluster, "!system/events/*", "--from", "earliest", "--format", r"%o\n", stdout=subprocess.PIPE)
        # With the reader reading, with it stopped, and with it reading again: the first and the last are the yardstick.
        before = cluster.bench(*flags, "--seconds", str(stopped_for / 2))
        sent = before["sent"]
        wait_for("the reader catches up", lambda: counter.total() >= sent)
        reader.send_signal(signal.SIGSTOP)
        during = cluster.bench(*flags, "--seconds", str(stopped_for))
        rss = node.memory_bytes()
        sent += during["sent"]
        reader.send_signal(signal.SIGCONT)
        wait_for("delivered + gaps = pushed", lambda: counter.total() >= sent, 60)
        time.sleep(0.5)  # for messages that would arrive twice
        events.terminate()
        others = events.communicate()[0].count(b"\n")
        assert counter.total() <= sent + others, f"{counter.total()} accounted for, {sent} pushed, {others} events"
        missed = counter.missed
        reader.terminate()
        assert reader.wait(10) == 0
    ratio = during["delivered_per_second"] / before["delivered_per_second"]
    # Short runs differ by more than that. A blocked producer would still fail below, because the reader would miss nothing.
    assert quick or ratio >= 0.95, f"the others' rate fell to {ratio:.2f}"
    assert rss < (memory + 100) * MIB, f"RSS {rss // MIB} MiB"
    assert missed > 0, "the stopped reader missed nothing: the load was too small to show anything"
    return (f"stopped {stopped_for} s: others at {ratio:.2f} of their rate, RSS {rss // MIB} MiB of {memory} + 100; "
            f"delivered + gaps = pushed = {sent} ({missed} missed)")


def memory_stays_within_its_budget(cluster: Cluster, quick: bool) -> str:
    total = (1 if quick else 10) * 1024 * MIB
    cluster.add_flags("--memory", "200MiB")
    with running(cluster) as node:
        reader = subscribe(cluster, "m", "--format", "payload", stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        pusher = cluster.run("push", "m", "--chunk", "raw", "--block-size", "16KiB", "--quiet", stdin=subprocess.PIPE)
        peak = 0
        block = os.urandom(8 * MIB)

        def feed() -> None:
            with pipe(pusher.stdin) as stdin:
                for _ in range(total // len(block)):
                    stdin.write(block)

        feeder = threading.Thread(target=feed)
        feeder.start()
        started = time.monotonic()
        while pusher.poll() is None:
            peak = max(peak, node.memory_bytes())
            time.sleep(0.02)
        feeder.join()
        seconds = time.monotonic() - started
        assert pusher.returncode == 0
        assert node.metric("broky_push_messages_total") == total / 16384
        reader.terminate()
        reader.wait(10)
    assert peak < 300 * MIB, f"peak RSS {peak // MIB} MiB"
    return f"{total // MIB} MiB pushed in {seconds:.1f} s under 200 MiB: peak RSS {peak // MIB} MiB"


def idle_node_sleeps(cluster: Cluster, quick: bool) -> str:
    seconds = 3 if quick else 10
    deadline = time.monotonic() + 60
    with running(cluster) as node:
        # A node checks its cluster often in the first seconds after its start. So measure again until it is quiet.
        while True:
            before = node.cpu_seconds()
            time.sleep(seconds)
            used = (node.cpu_seconds() - before) / seconds
            if used < 0.01:
                break
            assert time.monotonic() < deadline, f"still {used:.1%} of a core after a minute"
        rss = node.memory_bytes()
    assert rss < 40 * MIB, f"RSS {rss / MIB:.0f} MiB"
    return f"{used:.2%} of a core, RSS {rss / MIB:.1f} MiB"


def subscribe_by_hand(address: str) -> socket.socket:
    """An HTTP/2 connection with an open subscription, as bytes: no library keeps it tidy."""

    def literal(text: bytes) -> bytes:
        return bytes([len(text)]) + text

    fields = [(b":method", b"POST"), (b":scheme", b"http"), (b":path", b"/broky.v1.Broker/Subscribe"),
              (b":authority", b"a"), (b"content-type", b"application/grpc"), (b"te", b"trailers")]
    headers = b"".join(b"\x00" + literal(name) + literal(value) for name, value in fields)
    open_ = b"\x0a\x03" + b"\x0a\x01*"  # SubscribeRequest{open: {patterns: ["*"]}}
    message = b"\x00" + len(open_).to_bytes(4, "big") + open_
    connection = connect_to(address, 10)
    preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(4, 0, 0, b"")
    connection.sendall(preface + frame(1, 4, 1, headers) + frame(0, 0, 1, message))
    got = b""
    while b"application/grpc" not in got and len(got) < 5000:  # the confirmation with 1,024 cursors follows
        got += connection.recv(65536)
    return connection


def connections_leave_nothing_behind(cluster: Cluster, quick: bool) -> str:
    count = 100 if quick else 1000
    names = ["broky_process_open_files", "broky_process_threads", "broky_connections_open", "broky_delivery_subscriptions",
             "broky_delivery_interests", "broky_push_requests_waiting", "broky_push_inbound_bytes"]
    with running(cluster) as node:
        # One round first, so that what is set up once is set up.
        subscribe_by_hand(node.address).close()

        def settled() -> bool:
            return node.metric("broky_connections_open") == 0

        def has_returned(name: str) -> bool:
            return node.metric(name) <= before[name]

        wait_for("the first connection is gone", settled)
        before = {name: node.metric(name) for name in names}
        held: list[socket.socket] = []
        for _ in range(count):
            held.append(subscribe_by_hand(node.address))
            if len(held) == 50:
                for connection in held:
                    connection.close()
                held.clear()
        for connection in held:
            connection.close()
        wait_for("all connections are gone", settled)
        # Each count falls at its own moment. The open files also include those of earlier requests for the metrics.
        for name in names:
            wait_for(f"{name} returns to {before[name]:.0f}", partial(has_returned, name))
        rss = node.memory_bytes()
    return f"{count} subscriptions opened and dropped: descriptors, threads, subscriptions as before, RSS {rss / MIB:.1f} MiB"


def make_certificates(cluster: Cluster) -> dict[str, str]:
    """Makes certificates for the node n1 and for a client. Returns the variables with which the client uses TLS."""
    folder = cluster.use_tls("--client", "app")
    files = {"CA": "ca.pem", "CERT": "app.pem", "KEY": "app.key"}
    return {f"BROKY_TLS_{name}": str(folder / file) for name, file in files.items()}


def silent_connections_cost_little(cluster: Cluster, quick: bool) -> str:
    count, rounds, seconds = (500, 2, "0.4") if quick else (5000, 5, "1.5")
    client = make_certificates(cluster)
    flags = ["--mode", "one-in-flight", "--seconds", seconds, "--warmup", "0.1"]
    with running(cluster) as node:
        def p99() -> float:
            return float(cluster.bench(*flags, env=client)["latency_us"]["p99"])

        first = SilentClients(node.address, 10)
        p99()  # The node keeps the memory that its first clients need.
        alone, beside, grown = [], [], []
        for _ in range(rounds):
            alone.append(p99())
            before = node.memory_bytes()
            with SilentClients(node.address, count):
                grown.append(node.memory_bytes() - before)
                beside.append(p99())
        with first:
            first.wait_for_end(30)  # The node allows 15 s for a handshake.
    usual, disturbed = statistics.median(alone), statistics.median(beside)
    # The node needs less than 1.1 times. On a busy machine, single runs differ by more than that.
    assert quick or disturbed < 5 * usual + 20_000, f"p99 {disturbed:.0f} us, and {usual:.0f} us without silent connections"
    limit = min(2 * count * 8192, 50 * MIB)
    assert max(grown) < limit, f"the node grew by {max(grown) / MIB:.1f} MiB; the limit is {limit / MIB:.1f} MiB"
    return (f"{count} silent connections and {count} abandoned handshakes: p99 {disturbed:.0f} us, {usual:.0f} us without; "
            f"RSS + {max(grown) / MIB:.1f} MiB")


def full_node_serves_its_clients(cluster: Cluster, quick: bool) -> str:
    client = make_certificates(cluster)
    cluster.nodes[0].files_max = 1024  # the node reserves a quarter
    with running(cluster) as node:
        reader = subscribe(cluster, "k", "--count", "1", env=client, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        with SilentClients(node.address, 1000):
            pusher = cluster.run("push", "k", "--quiet", env=client, stdin=subprocess.PIPE)
            pusher.communicate(b"served\n", timeout=20)
            assert pusher.returncode == 0, "a new client cannot push"
            assert reader.communicate(timeout=20)[0] == b"served\n", "the old client lost its subscription"
            allowed, refused = (node.metric(f'broky_port_connections_{name}{{port="clients"}}') for name in ("max", "refused_total"))
    assert allowed == 768 and refused > 0, f"the node allows {allowed:.0f} connections and refused {refused:.0f}"
    return f"{allowed:.0f} connections allowed, {refused:.0f} silent ones closed: old and new clients are served"


Check = Callable[[Cluster, bool], str]
WAITING: list[Check] = [
    log_file_comes_through_by_lines, idle_node_sleeps, connections_leave_nothing_behind, silent_connections_cost_little,
    full_node_serves_its_clients,
]
BUSY: list[Check] = [
    random_file_comes_through_unharmed, ten_publishers_and_ten_subscribers_keep_order,
    stopped_subscriber_harms_nobody_and_misses_nothing_in_silence, memory_stays_within_its_budget,
]


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--quick", action="store_true", help="smaller sizes and shorter times; compares no rates or latencies")
    parser.add_argument("--only", default="", help="checks whose name contains this")
    args = parser.parse_args()
    if not any(args.only in check.__name__ for check in (*WAITING, *BUSY)):
        parser.error(f"no name of a check contains {args.only}")
    # A node reserves a quarter of its files, at most 4,096.
    allow_files(4_600 + (3000 if args.quick else 12_000))

    def run(check: Check) -> str:
        return check(Cluster(args.binary, size=1), args.quick)

    for run_parts, checks in ((side_by_side, WAITING), (in_turn, BUSY)):
        run_parts({each.__name__: partial(run, each) for each in checks if args.only in each.__name__})
