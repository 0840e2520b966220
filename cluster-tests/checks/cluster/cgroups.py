"""Runs nodes with default settings in real cgroups, and gives them the worst loads. The kernel must kill none of them.

Each size gets one cluster, and its loads follow one another. After each load, the cluster must have its values and jobs, and
must serve. During each load, a light client must not wait for more than 5 s. This needs root.

With --calls, many clients make each call of the client port at once, and read its largest answer slowly or never. The load
`answers` is the short form of that. Both fail when calls.py lacks a call.
"""

from __future__ import annotations

import json
import os
import re
import selectors
import signal
import socket
import subprocess
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

from checks.cluster import calls, guest, worst_answers, worst_requests
from checks.cluster.memory import push
from checks.cluster.worst_answers import light_client
from checks.nodes import MIB, Cluster, Node, connect_to, get, post, stop_at_once, wait_for_value
from checks.script import Parts, allow_files, in_turn, new_parser, run_part, unavailable

# With its key, such a payload nearly fills the default --message-max.
LARGEST_BYTES = MIB - 1_000
PRODUCERS = 1_000
PAUSE_SECONDS = 3
# These loads stop the node of the light client.
STOPS = ("restart", "crash")
VALUES = 200
JOBS = 50
DRIFTING_SIZES = (200, 500, 1_000, 1_500, 2_500, 700)


def parent_group() -> tuple[Path, dict[str, str]]:
    """The folder for new cgroups, and the files that limit one, each with its text."""
    own = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    if "memory" in own:
        return Path(f"/sys/fs/cgroup/memory{own['memory']}"), {"memory.limit_in_bytes": "{}", "memory.swappiness": "0"}
    # In version 2, a group with processes cannot limit its children.
    return Path("/sys/fs/cgroup"), {"memory.max": "{}", "memory.swap.max": "0"}


def has_version_2() -> bool:
    controllers = Path("/sys/fs/cgroup/cgroup.controllers")
    return controllers.exists() and "memory" in controllers.read_text().split()


def set_limit(group: Path, limit: int) -> None:
    for name, text in parent_group()[1].items():
        (group / name).write_text(text.format(limit))


def group_of(node: Node) -> Path:
    return parent_group()[0] / f"broky-{os.getpid()}-{node.name}"


@contextmanager
def confined(node: Node, limit: int) -> Iterator[Path]:
    """Lets the node start in a cgroup of its own."""
    group = group_of(node)
    group.mkdir()
    try:
        set_limit(group, limit)
        node.wrapper = ["/bin/sh", "-c", 'echo $$ > "$0" && exec "$@"', str(group / "cgroup.procs")]
        yield group
    finally:
        node.kill()
        group.rmdir()


@contextmanager
def paused(node: Node) -> Iterator[None]:
    node.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        node.send_signal(signal.SIGCONT)


def pushed_bytes(cluster: Cluster) -> float:
    """The bytes that a node has committed. 0 while it is too busy to report them."""
    found = re.search(r"^broky_log_block_bytes_total (\S+)", cluster.nodes[0].get("/metrics") or "", re.MULTILINE)
    return float(found[1]) if found else 0


def burst(cluster: Cluster, seconds: float, **variables: str) -> None:
    """Producers of broky's own client push the largest message. The cluster must take some, before and after a pause."""
    flags = ("--publishers", str(PRODUCERS), "--size", str(LARGEST_BYTES), "--keys", "1000", "--window", "2000000000",
             "--seconds", "600", "--warmup", "0", "--stall", "600")
    start = partial(cluster.run, "bench", *flags, stdout=subprocess.DEVNULL, env={**os.environ, **variables})
    producers = [start()]

    def is_stored(goal: float) -> bool:
        # A node that has no room refuses connections, and the benchmark then ends.
        if producers[-1].poll() is not None:
            producers.append(start())
        return pushed_bytes(cluster) > goal

    def wait_for_progress(what: str) -> None:
        before = wait_for_value("the metrics", partial(pushed_bytes, cluster), 120)
        cluster.wait_for(what, partial(is_stored, before + 16 * MIB), 120)

    try:
        wait_for_progress("the burst begins")
        with paused(cluster.nodes[-1]):
            time.sleep(PAUSE_SECONDS)
        time.sleep(seconds)
        wait_for_progress("the burst continues")
    finally:
        producers[-1].kill()


def uploads(cluster: Cluster, seconds: float) -> None:
    """HTTP clients push the largest message at one node, without a pause and without reading the answers."""
    head = f"POST /v1/push/upload HTTP/1.1\r\nhost: localhost\r\ncontent-length: {LARGEST_BYTES}\r\n\r\n"
    request = memoryview(head.encode() + bytes(LARGEST_BYTES))
    sent: dict[socket.socket, int] = {}

    def upload(until: float) -> None:
        while time.monotonic() < until:
            if len(sent) < PRODUCERS:
                with suppress(OSError):
                    client = connect_to(cluster.clients[0], 1)
                    client.setblocking(False)
                    sent[client] = 0
                    selector.register(client, selectors.EVENT_WRITE)
                continue
            for key, _ in selector.select(0.1):
                assert isinstance(key.fileobj, socket.socket)
                client = key.fileobj
                try:
                    sent[client] = (sent[client] + client.send(request[sent[client]:])) % len(request)
                except BlockingIOError:
                    pass
                except OSError:
                    selector.unregister(client)
                    client.close()
                    del sent[client]

    with selectors.DefaultSelector() as selector:
        try:
            upload(time.monotonic() + seconds)
            with paused(cluster.nodes[-1]):
                upload(time.monotonic() + PAUSE_SECONDS)
            upload(time.monotonic() + seconds)
        finally:
            for client in sent:
                client.close()


def requests(cluster: Cluster, seconds: float) -> None:
    answers = worst_requests.flood(cluster.clients[0], cluster.admins[0], seconds, 16)
    assert any(answers.values()), f"no route has answered: {answers}"


def rooms(cluster: Cluster, _: float) -> None:
    """Fills the rooms for values and queues with small items, for which the allocator wastes most."""
    memory = int(cluster.nodes[0].metric("broky_memory_max_bytes"))
    count = memory // 4 // 1_100 * max(len(cluster.nodes), 3) // 3  # a value has three copies
    lines = b"".join(f"filler.{number}:".encode().ljust(1_100, b"x") + b"\n" for number in range(count))
    # The room is full before the last line.
    cluster.keep_pushing(lines, "--keyed=:", "--retain").wait(600)
    assert cluster.nodes[0].metric("broky_retained_bytes") > memory / 5, "the values do not fill their room"
    for name in ("a", "b"):
        cluster.create_group(name, f"{name}.*", when_full="drop_oldest")
        push(cluster, name, 4_200, memory // 3)
        cluster.wait_for_group(name, "the jobs are saved", is_stored=True)
    backlogs = cluster.nodes[0].metric("broky_backlogs_bytes")
    assert backlogs <= memory / 2, f"the queues take {backlogs / memory:.0%} of the smallest node's memory"


def drift(cluster: Cluster, _: float) -> None:
    """A cache writes values of drifting sizes. One in twenty stays, and keeps a page of the allocator."""
    node = cluster.nodes[0]
    for size in DRIFTING_SIZES:
        free_bytes = node.metric("broky_retained_max_bytes") - node.metric("broky_retained_bytes")
        values = ({"key": f"cache.{size}.{number}", "payload": "x" * size, "retain": True, "ttl_ms": 2_000 if number % 20 else 0}
                  for number in range(int(0.8 * free_bytes) // (size + 330)))
        cluster.push("".join(json.dumps(value) + "\n" for value in values).encode(), "--json")

        def have_expired(before: float = free_bytes) -> bool:
            return node.metric("broky_retained_max_bytes") - node.metric("broky_retained_bytes") > 0.9 * before

        cluster.wait_for("the values expire", have_expired)


def drift_jobs(cluster: Cluster, _: float) -> None:
    """The same for the jobs of a queue."""
    def free_bytes() -> int:
        counts = json.loads(wait_for_value("the counts", partial(get, cluster.clients[0], "/v1/groups/drift/counts")))
        return int(counts["backlog_max_bytes"] - counts["backlog_bytes"])

    def have_expired(before: int) -> bool:
        return free_bytes() > 0.9 * before

    cluster.create_group("drift", "drift.*")
    for size in DRIFTING_SIZES:
        before = free_bytes()
        jobs = ({"key": f"drift.{number}", "payload": "x" * size, "ttl_ms": 2_000 if number % 20 else 0}
                for number in range(int(0.8 * before) // (size + 330)))
        cluster.push("".join(json.dumps(job) + "\n" for job in jobs).encode(), "--json")
        cluster.wait_for("the jobs expire", partial(have_expired, before))
    calls.succeed(cluster, "/v1/groups/drift/delete")


def restart(cluster: Cluster, _: float) -> None:
    stop_at_once(cluster.nodes)
    cluster.start(300)


def crash(cluster: Cluster, _: float) -> None:
    """The smallest node must copy all data again."""
    cluster.replace(cluster.nodes[0], kill=True)


def add_data(cluster: Cluster) -> None:
    cluster.push("".join(f"value.{number}:v\n" for number in range(VALUES)).encode(), "--keyed=:", "--retain")
    cluster.create_group("mail", "mail")
    cluster.push(b"job\n" * JOBS, "mail")


def check_data(cluster: Cluster) -> None:
    def has_values() -> bool:
        reading = cluster.run("sub", "value.*", "--from", "latest", "--until-end", stdout=subprocess.PIPE)
        return len(reading.communicate(timeout=120)[0].split()) == VALUES

    def takes_push(node: Node) -> bool:
        with suppress(OSError):
            status, answer = post(node.address, "/v1/push/probe", bytes(100_000))
            assert status == 200 or status == 429 or status >= 500, f"a client would not retry after {status} {answer}"
            return status == 200
        return False

    cluster.wait_for("all values are there", has_values)
    cluster.wait_for_group("mail", "all jobs are there", lag_messages=JOBS)
    for node in cluster.nodes:
        cluster.wait_for(f"{node.name} takes a push", partial(takes_push, node))
        if len(cluster.nodes) > 1:
            cluster.wait_until_may_stop(node, 300)


@contextmanager
def peaks(node: Node) -> Iterator[list[int]]:
    """Samples the memory that the kernel cannot reclaim. The list has the highest value so far, in MiB."""
    peak = [0]
    end = threading.Event()
    stat = group_of(node) / "memory.stat" if has_version_2() else None

    def sample() -> None:
        while not end.wait(0.05 if stat else 0.01):  # a guest's system calls are slow
            with suppress(AssertionError, OSError, IndexError):  # the node restarts
                sockets = int(stat.read_text().split("\nsock ")[1].split()[0]) if stat else 0
                peak[0] = max(peak[0], (node.memory_bytes("RssAnon") + sockets) // MIB)

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield peak
    finally:
        end.set()
        thread.join()


LOADS: dict[str, Callable[[Cluster, float], None]] = {
    "burst": burst,
    "grpc": partial(burst, BROKY_GRPC_ONLY="1"),
    "uploads": uploads,
    "requests": requests,
    "answers": worst_answers.read_at_once,
    "drift": drift,
    "drift-jobs": drift_jobs,
    "rooms": rooms,
    "full-burst": burst,
    "restart": restart,
    "crash": crash,
}


@contextmanager
def full_cluster(binary: str, limits: list[int], flags: list[str]) -> Iterator[Cluster]:
    """A cluster in cgroups, with some values and jobs, and a full history."""
    cluster = Cluster(binary, "--save-on-stop", *flags, size=len(limits), has_data=True)
    with ExitStack() as stack:
        for node, limit in zip(cluster.nodes, limits):
            stack.enter_context(confined(node, limit))
        stack.enter_context(cluster)
        add_data(cluster)
        push(cluster, "history", 16 << 10, limits[0] * max(len(limits), 3) // 3)
        history = cluster.nodes[0].metric("broky_memory_used_bytes") / limits[0]
        assert history > 0.5, f"the history fills only {history:.0%} of the limit"
        yield cluster


def survive(binary: str, limits: list[int], flags: list[str], loads: list[str], seconds: float) -> str:
    texts: list[str] = []
    with full_cluster(binary, limits, flags) as cluster:
        for name in loads:
            try:
                with peaks(cluster.nodes[0]) as peak, light_client(cluster.nodes[0]) as light:
                    LOADS[name](cluster, seconds)
                    check_data(cluster)
                if name not in STOPS:
                    light.check()
            except AssertionError as error:
                raise AssertionError("; ".join([*texts, f"in {name}: {error}"])) from error
            texts.append(f"{name} takes {peak[0]} MiB and delays a light client by {light.longest_wait():.1f} s")
    return ", ".join(texts)


class RowFailed(Exception):
    """Ends a cluster as failed, so that its logs stay."""


def make_calls(start: Callable[[], AbstractContextManager[Cluster]], rows: list[tuple[str, str]], clients: int, seconds: float) -> str:
    """Each row is a part, with the name of a call and the nodes that get it. After a failed part, the rest gets a new cluster."""
    def make(name: str, place: str) -> str:
        table.refill()
        leader = worst_answers.leader(cluster)
        others = [node for node in cluster.nodes if node is not leader]
        nodes = {"all": [*others, leader], "leader": [leader], "follower": others[:1]}[place]
        with ExitStack() as stack:
            sizes = [stack.enter_context(peaks(node)) for node in (leader, *others)]

            def memory() -> str:
                return f"the leader {leader.name} takes {sizes[0][0]} MiB, the others {[size[0] for size in sizes[1:]]}"

            try:
                return f"{worst_answers.make_at_once(cluster, table.calls[name], nodes, clients, seconds)}, {memory()}"
            except AssertionError as error:
                raise AssertionError(f"{memory()}: {error}") from error

    rest = deque(rows)
    failed = 0
    while rest:
        with suppress(RowFailed), start() as cluster:
            table = worst_answers.Table(cluster)
            while rest:
                name, place = rest.popleft()
                if not run_part(f"{name}, at {place}", partial(make, name, place)):
                    failed += 1
                    raise RowFailed
            check_data(cluster)
    assert not failed, f"{failed} of {len(rows)} rows have failed"
    return f"the cluster survives {len(rows)} rows"


def shrink(binary: str, flags: list[str], size: int) -> str:
    """A node saves a large cache, and starts in a far smaller container. Alone, it must name a limit that then suffices."""
    cluster = Cluster(binary, "--save-on-stop", *flags, "--memory", "896MiB", size=size, has_data=True)
    node = cluster.nodes[0]
    with cluster:
        add_data(cluster)
        cache = b"".join(f"cache.{number}:".encode().ljust(4_200, b"x") + b"\n" for number in range(50_000))
        cluster.push(cache, "--keyed=:", "--retain", "--evictable")
        if size > 1:
            cluster.wait_until_may_stop(node)
        node.stop()
        node.flags = [flag for flag in node.flags if flag not in ("--memory", "896MiB")]
        limit = 256
        if size == 1:
            with confined(node, limit * MIB):
                node.start()
                assert node.process.wait(120) == os.EX_IOERR, node.describe_end()
            limit, = map(int, re.findall(r"a memory limit of (\d+)MiB", node.log_text()))
        with confined(node, limit * MIB), peaks(node) as peak:
            cluster.start(120)
            check_data(cluster)
    return f"the node starts with {limit} MiB, and takes {peak[0]} MiB"


def resize(binary: str, flags: list[str]) -> str:
    """An operator halves the limit of a running node, which then fills its history. Later the old limit returns."""
    cluster = Cluster(binary, *flags, size=1)
    node = cluster.nodes[0]
    with confined(node, 512 * MIB) as group, cluster, peaks(node) as peak:
        add_data(cluster)
        histories = []
        for limit in 256 * MIB, 512 * MIB:
            set_limit(group, limit)
            push(cluster, "history", 16 << 10, 600 * MIB)
            check_data(cluster)
            histories.append(int(node.metric("broky_memory_used_bytes")) // MIB)
        assert histories[1] > 300, f"the history stays at {histories[1]} MiB"
    return f"the history has {histories[0]} MiB, and later {histories[1]} MiB; the node takes {peak[0]} MiB"


def main() -> int | None:
    parser = new_parser(__doc__)
    parser.add_argument("--limits", nargs="*", default=["256"], metavar="MIB",
                        help="the limit of all nodes, or one for each node, the lowest first: 256,512,2048")
    parser.add_argument("--nodes", type=int, default=3, help="the number of nodes, where --limits has one number")
    parser.add_argument("--version-2", action="store_true",
                        help="use cgroups of version 2, which count sockets; without them, run in a guest of User-mode Linux")
    parser.add_argument("--workers", help="default: the nodes' own choice")
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=list(LOADS))
    parser.add_argument("--calls", nargs="?", const="", metavar="REGEX",
                        help="instead of the loads: each call of the client port with its largest answer, or the matching ones")
    parser.add_argument("--at", nargs="+", choices=("all", "leader", "follower"), default=["all"], help="the nodes that get the calls")
    parser.add_argument("--clients", type=int, default=worst_answers.CLIENTS, help="the number of clients that make a call at once")
    parser.add_argument("--seconds", type=float, default=2, help="the length of a load, beside its pause")
    parser.add_argument("--shrink", action="store_true", help="also load a saved file in a smaller container")
    parser.add_argument("--resize", action="store_true", help="also change the limit of a running node")
    options = parser.parse_args()
    if os.geteuid():
        unavailable("this check makes cgroups", "run it as root")
    allow_files(8 * PRODUCERS)
    flags = ["--workers", options.workers] if options.workers else []

    def limits(text: str) -> list[int]:
        sizes = [int(mib) * MIB for mib in text.split(",")]
        return sizes * options.nodes if len(sizes) == 1 else sizes

    if options.version_2 and not has_version_2():
        return guest.repeat(max((sum(limits(text)) for text in options.limits), default=0))

    def part(text: str) -> str:
        if options.calls is None:
            return survive(options.binary, limits(text), flags, options.loads, options.seconds)
        rows = [(call.name, place) for call in calls.table("") if re.search(options.calls, call.name) for place in options.at]
        assert rows, f"no call matches {options.calls}"
        return make_calls(partial(full_cluster, options.binary, limits(text), flags), rows, options.clients, options.seconds)

    parts: Parts = {f"{text} MiB": partial(part, text) for text in options.limits}
    if options.resize:
        parts["changed limit"] = partial(resize, options.binary, flags)
    if options.shrink:
        parts["smaller container, alone"] = partial(shrink, options.binary, flags, 1)
        parts["smaller container, beside others"] = partial(shrink, options.binary, flags, 3)
    in_turn(parts)
    return None
