"""Judges the waits of each kind of client while its node is cut off, frozen or killed: directly, and behind nginx and HAProxy.

    scripts/check waits --wheel FILE [--binary target/release/broky] [--quick] [--release last --old BINARY] [PART ...]

Each node has a pusher, a subscriber and a worker of each kind. Each pusher gets a line four times a second, and each reader gets a
message as often. A wait is the time between two of a client's results. A fault lasts longer than each limit.

It needs root, Go, Java, Node, nginx, HAProxy, and the Python packages grpcio-tools and paho-mqtt.
"""

from __future__ import annotations

import argparse
import itertools
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from checks.clients.languages import DRIVERS, install_go, install_typescript
from checks.interop.channels import KEY, NARROW, PUSH, SUBSCRIBE
from checks.interop.programs import prepare_go, prepare_java, prepare_python
from checks.network.lab import Lab
from checks.network.proxies import start_haproxy, start_nginx
from checks.nodes import post, wait_for
from checks.script import ROOT, beside, choose, in_turn, new_parser, released_source, unpack_wheel

TICK_SECONDS = 0.25
HOLD_SECONDS = 20
LIBRARY_SECONDS = 5
STOCK_SECONDS = 15


@dataclass(frozen=True)
class Kind:
    """A kind of client. In its commands, NAME stands for the key or the queue of one process."""

    name: str
    protocol: str
    commands: dict[str, list[str]]
    is_library: bool = False
    may_repeat: bool = False


@dataclass
class Trace:
    """The results of one process."""

    label: str
    kind: Kind
    may_repeat: bool
    numbers: list[int] = field(default_factory=list)
    times: list[float] = field(default_factory=list)

    def longest_wait(self, begun: float, ended: float) -> float:
        times = [begun, *(it for it in self.times if begun < it < ended), ended]
        return max(later - earlier for earlier, later in zip(times, times[1:]))

    def has_all(self, first: int, last: int) -> bool:
        numbers = list(self.numbers)
        assert self.may_repeat or numbers == list(range(1, len(numbers) + 1)), f"{self.label} has {numbers}"
        return set(numbers) >= set(range(first, last + 1))


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--wheel", required=True, help="the Python package")
    parser.add_argument("--quick", action="store_true", help="three nodes and one cut; each client must continue, in any time")
    parser.add_argument("--release", help="take the libraries and the manual's programs of this release, and only cut")
    parser.add_argument("--old", help="the program of that release")
    parser.add_argument("only", nargs="*", metavar="PART")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as root:
        folder = Path(root) / "src/feed"
        kinds = install(folder, options)
        os.chdir(folder)
        parts: dict[str, Callable[[], str]] = {it: partial(check_route, options, kinds, it) for it in ("direct", "nginx", "haproxy")}
        parts["survivor"] = partial(check_survivor, options.binary, kinds)
        parts["zone"] = partial(check_zone, options.binary, kinds)
        parts["slow-link"] = partial(check_slow_link, options.binary)
        parts["crowded-proxy"] = partial(check_crowded_proxy, options.binary)
        in_turn(choose(parts, options.only))


def install(folder: Path, options: argparse.Namespace) -> list[Kind]:
    source = released_source(options.release) if options.release else ROOT
    shutil.copytree(source / "proto/broky/pubsub/v1", folder)
    os.environ["PYTHONPATH"] = unpack_wheel(options.wheel, folder.parent / "python")
    os.environ["no_proxy"] = os.environ["NO_PROXY"] = "*"
    broky = str(Path(options.old or options.binary).resolve())
    node, script = install_typescript(folder.parent / "typescript", source, DRIVERS / "lines.mjs")
    python = [sys.executable, str(DRIVERS / "lines.py")]
    stock = {"grpc-python": prepare_python(folder, source), "grpc-go": prepare_go(folder, source),
             "grpc-single": {"push": [sys.executable, "feed.py", "push"]}}
    if not options.release:
        stock["grpc-java"] = prepare_java(folder)

    def commands(program: list[str], verbs: str = "push sub work") -> dict[str, list[str]]:
        return {verb: [*program, verb, "NAME"] for verb in verbs.split()}

    rust = {"push": [broky, "push", "NAME"], "sub": [broky, "sub", "orders.*", "--from", "earliest"],
            "work": [broky, "work", "NAME", "--quiet", "--", "sh", "-c", 'read -r line; echo "$line"']}
    return [
        Kind("rust", "grpc", rust, is_library=True),
        Kind("python", "grpc", commands([*python, "python"]), is_library=True),
        Kind("typescript", "http", commands([node, script]), is_library=True),
        Kind("go", "http", commands(install_go(folder.parent / "go", source, DRIVERS / "lines.go")), is_library=True),
        *(Kind(name, "grpc", verbs) for name, verbs in stock.items()),
        Kind("events", "http", {"sub": [node, "--experimental-eventsource", script, "events"]}, may_repeat=True),
        Kind("mqtt", "mqtt", commands([*python, "mqtt"], "push sub"), may_repeat=True),
    ]


class Clients:
    """The clients on the last host. The last node meets no fault: it takes the readers' messages, and shows the pushers' ones."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.host = lab.size - 1
        self.healthy = lab.addresses([self.host - 1])
        self.traces: dict[str, Trace] = {}
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.pushers = ["tick"]
        self.ticks = 0
        self.spawn("tick", [lab.binary, "push", "orders.tick"], self.healthy)
        self.spawn("witness", [lab.binary, "sub", "*", "--from", "earliest"], self.healthy)

    def add(self, kind: Kind, verb: str, servers: str) -> None:
        name = f"{kind.name}-{verb}-{len(self.traces)}"
        self.traces[name] = Trace(f"{kind.name} {verb}", kind, kind.may_repeat or verb == "work")
        if verb == "work":
            path = f"/v1/groups/{name}/create?pattern=orders.tick"
            with self.lab.inside(self.host):
                self.lab.wait_for("a new group", lambda: post(self.healthy, path)[0] == 200)
        if verb == "push":
            self.pushers.append(name)
        self.spawn(name, [name if word == "NAME" else word for word in kind.commands[verb]], servers)

    def spawn(self, name: str, command: list[str], servers: str) -> None:
        with (self.lab.folder / f"{name}.err").open("wb") as log:
            process = self.lab.spawn(self.lab.on_host(self.host, *command), env={**os.environ, "BROKY_SERVER": servers},
                                     stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log)
        self.processes[name] = process
        threading.Thread(target=self.read, args=(name,), daemon=True).start()

    def read(self, name: str) -> None:
        for line in self.processes[name].stdout or ():
            pusher, number = line.decode().split()
            if (name == "witness") != (pusher == "tick"):
                trace = self.traces[pusher if name == "witness" else name]
                if int(number) not in trace.numbers:
                    trace.times.append(time.monotonic())
                trace.numbers.append(int(number))

    def keep_ticking(self, end: threading.Event) -> None:
        while not end.wait(TICK_SECONDS):
            self.ticks += 1
            for name in self.pushers:
                process = self.processes[name]
                if process.stdin and process.poll() is None:
                    os.write(process.stdin.fileno(), f"{name} {self.ticks}\n".encode())

    def wait_for_all(self, what: str, condition: Callable[[Trace], object]) -> None:
        def missing() -> list[str]:
            ended = [name for name, process in self.processes.items() if process.poll() is not None]
            assert not ended, f"{ended} have ended"
            return [name for name, trace in self.traces.items() if not condition(trace)]

        wait_for(what, lambda: not missing(), 90, 0.25, lambda: str(missing()))

    def await_ticks(self, first: int) -> None:
        """Waits until each client has had each number from `first` to one of the near future."""
        last = self.ticks + 4
        self.wait_for_all("all clients continue", lambda trace: trace.has_all(first, last))


def others(lab: Lab, victim: int) -> list[int]:
    return [host for host in lab.nodes if host != victim]


@contextmanager
def cut(lab: Lab, victim: int) -> Iterator[None]:
    lab.cut([victim], others(lab, victim))
    yield
    lab.rtt([victim], others(lab, victim), 0)


@contextmanager
def one_way(lab: Lab, victim: int) -> Iterator[None]:
    lab.isolated.add(lab.nodes[victim].name)
    for host in others(lab, victim):
        lab.tell(f"cut {victim} {host}")
    yield
    lab.rtt([victim], others(lab, victim), 0)


@contextmanager
def flapping(lab: Lab, victim: int) -> Iterator[None]:
    def flap(end: threading.Event) -> None:
        while not end.is_set():
            with cut(lab, victim):
                end.wait(3)
            end.wait(1)

    with beside(flap):
        yield


@contextmanager
def freeze(lab: Lab, victim: int) -> Iterator[None]:
    lab.nodes[victim].send_signal(signal.SIGSTOP)
    yield
    lab.nodes[victim].send_signal(signal.SIGCONT)


@contextmanager
def death(lab: Lab, victim: int) -> Iterator[None]:
    lab.nodes[victim].kill()
    yield


def check_route(options: argparse.Namespace, kinds: list[Kind], route: str) -> str:
    size = 3 if options.quick else 5
    faults: list[Callable[[Lab, int], AbstractContextManager[None]]] = [cut]
    if not (options.quick or options.release):
        faults += [one_way, freeze, flapping, death]
    with Lab(options.binary, size + 1) as lab:
        lab.cluster(range(size), "--memory", "128MiB")
        proxy = {} if route == "direct" else {"nginx": start_nginx, "haproxy": start_haproxy}[route](lab, size)
        clients = Clients(lab)
        for kind, first in itertools.product(kinds, range(1 if options.quick and not proxy else size)):
            servers = proxy.get(kind.protocol) if proxy else lab.addresses([*range(first, size), *range(first)])
            # EventSource has one address, so only a proxy can move it.
            if servers and (proxy or kind.name != "events"):
                for verb in kind.commands:
                    clients.add(kind, verb, servers)
        excesses = []
        with beside(clients.keep_ticking):
            clients.wait_for_all("all clients begin", lambda trace: trace.numbers)
            first_tick = clients.ticks + 1
            for victim, fault in enumerate(faults):
                clients.await_ticks(first_tick)
                lab.wait_for("all copies are in sync", lab.is_whole)
                begun = time.monotonic()
                with fault(lab, victim):
                    clients.await_ticks(first_tick) if options.quick else time.sleep(HOLD_SECONDS)
                    excesses += judge(clients, route, fault.__name__, begun)
                wrong = [name for name in lab.were_cut_off() if name > lab.nodes[victim].name]
                assert not wrong, f"the healthy nodes {wrong} have sent their clients away"
            clients.await_ticks(first_tick)
        assert options.quick or not excesses, f"too long waits: {excesses}"
        return f"{len(clients.traces)} clients have lost none of {clients.ticks} numbers"


def judge(clients: Clients, route: str, fault: str, begun: float) -> list[str]:
    """Prints the longest wait of each kind of client. Returns those above their limits."""
    waits: dict[tuple[str, int], float] = defaultdict(float)
    for trace in clients.traces.values():
        # Over HTTP, only nginx's time-outs of 35 and 60 s find a frozen node. Until then, each retry can meet that node again.
        if (route, fault, trace.kind.protocol) != ("nginx", "freeze", "http"):
            key = (trace.label, LIBRARY_SECONDS if trace.kind.is_library and fault in ("cut", "one_way", "zone") else STOCK_SECONDS)
            waits[key] = max(waits[key], trace.longest_wait(begun, time.monotonic()))
    print(f"{route}, {fault}:", ", ".join(f"{label} {wait:.1f}" for (label, _), wait in waits.items()), flush=True)
    return [f"{fault}: {label} {wait:.1f} s" for (label, limit), wait in waits.items() if wait > limit]


def check_survivor(binary: str, kinds: list[Kind]) -> str:
    count = 3000
    with Lab(binary, 3) as lab:
        lab.cluster(range(2))
        survivor = lab.nodes[1]
        lines = "".join(f"tick {number}\n" for number in range(1, count + 1))
        subprocess.run(lab.on_host(2, binary, "push", "orders.tick", "--server", survivor.address), input=lines, text=True, check=True)
        clients = Clients(lab)
        clients.add(kinds[0], "sub", survivor.address)
        clients.wait_for_all("the commits", lambda trace: trace.has_all(1, count))
        lab.nodes[0].kill()
        lab.isolated.add(survivor.name)
        lab.wait_for("the survivor notices the loss", lab.were_cut_off)
        with lab.inside(2):
            status, answer = post(survivor.address, "/v1/push/orders.eu", b"late")
        assert (status, answer.get("cause"), answer["retry"]) == (503, "CUT_OFF", True), answer
        for kind in kinds:
            if kind.name != "mqtt" and "sub" in kind.commands:
                clients.add(kind, "sub", survivor.address)
        clients.wait_for_all("all clients read the history", lambda trace: trace.has_all(1, count))
        before = lab.carried([2], [1])
        time.sleep(3)
        rate = (lab.carried([2], [1]) - before) // 3 // len(clients.processes)
        # A resume takes up to 20 kB.
        assert rate < 60_000, f"the clients spin: each sends {rate} bytes a second"
        clients.wait_for_all("no client has a repeat", lambda trace: trace.has_all(1, count))
    return f"the survivor of two nodes refuses a push, and serves its history; a waiting client sends {rate} bytes a second"


def check_zone(binary: str, kinds: list[Kind]) -> str:
    with Lab(binary, 6) as lab:
        lab.cluster(range(5), zones="aabbc")
        clients = Clients(lab)
        for kind in filter(lambda it: it.is_library, kinds):
            near = replace(kind, commands={verb: ["env", "BROKY_ZONE=a", *command] for verb, command in kind.commands.items()})
            for verb in near.commands:
                clients.add(near, verb, lab.addresses(range(5)))
        with beside(clients.keep_ticking):
            clients.await_ticks(1)
            begun = time.monotonic()
            lab.cut([0, 1], [2, 3, 4])
            time.sleep(HOLD_SECONDS)
            excesses = judge(clients, "direct", "zone", begun)
            clients.await_ticks(1)
        assert not excesses, f"too long waits: {excesses}"
    return "clients leave their own zone of two nodes"


def check_crowded_proxy(binary: str) -> str:
    with Lab(binary, 2) as lab:
        lab.cluster([0])
        address = start_nginx(lab, 1)["grpc"]
        program = f"""if True:
            import grpc
            channel = grpc.insecure_channel({address!r})
            calls = [channel.unary_stream({SUBSCRIBE!r})({NARROW!r}, timeout=60) for _ in range(200)]
            for call in calls:
                call.initial_metadata()
            channel.unary_unary({PUSH!r})({KEY!r}, timeout=60)
            assert all(next(call) for call in calls)"""
        subprocess.run(lab.on_host(1, sys.executable, "-c", program), check=True, timeout=120)
    return "one channel carries 200 subscriptions and a push through nginx"


def check_slow_link(binary: str) -> str:
    with Lab(binary, 2, has_offload=False) as lab:
        lab.cluster([0])
        with lab.inside(1):
            assert post(lab.addresses([0]), "/v1/push/orders.eu", b"x" * 900_000)[0] == 200
        lab.limit([1], 2)
        output = lab.folder / "feed.out"
        with output.open("wb") as file:
            lab.spawn(lab.on_host(1, sys.executable, "feed.py", "sub"), env={**os.environ, "BROKY_SERVER": lab.addresses([0])}, stdout=file)
        return f"900 kB cross 2 Mbit/s in {lab.wait_for('the message', lambda: output.stat().st_size > 900_000):.0f} s"
