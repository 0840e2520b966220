"""Nodes and clients in network namespaces, on links with delays and rates. It needs root, and ../shared/network."""

from __future__ import annotations

import argparse
import importlib
import subprocess
import sys
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

from nodes import ROOT, run_part, unavailable

FOLDER = ROOT.parent / "shared/network"
if not FOLDER.is_dir():
    unavailable(f"{FOLDER} is missing", "put the folder shared beside this checkout")
sys.dont_write_bytecode = True
sys.path.append(str(FOLDER))
lab: Any = importlib.import_module("lab")

MIB = 1 << 20
QUEUE_MS = 100
THREE = [0, 1, 2]


def run(parser: argparse.ArgumentParser, parts: Mapping[str, Callable[[argparse.Namespace], str]]) -> None:
    """Runs the named parts, or all. They run one after the other, because they judge times."""
    parser.add_argument("parts", nargs="*", metavar="PART")
    args = parser.parse_args()
    for unknown in set(args.parts) - set(parts):
        parser.error(f"there is no part {unknown}; there are {', '.join(parts)}")
    lab.BROKY = args.binary
    passed = [run_part(name, partial(parts[name], args)) for name in args.parts or parts]
    sys.exit(not all(passed))


def wait(what: str, condition: Callable[[], object], seconds: float = 60) -> float:
    took: float | None = lab.wait(condition, seconds)
    assert took is not None, f"no {what} within {seconds} s"
    return took


def limit(net: Any, hosts: Iterable[int], mbit: float) -> None:
    """Gives the links of these hosts a rate. 0 is unlimited."""
    for host in hosts:
        net.tell(f"rate {host} {mbit} {QUEUE_MS}")


def cut(net: Any, these: list[int], those: list[int]) -> None:
    net.rtt(these, those, 0, loss=100)


def command(net: Any, host: int, nodes: list[int], *args: object, **options: object) -> Any:
    """Starts a command of broky that knows the addresses of these nodes."""
    return net.spawn(host, [lab.BROKY, *args, "--server", net.servers(nodes)], **options)


def subscriber(net: Any, host: int, nodes: list[int], *args: object, stdout: int = subprocess.DEVNULL) -> Any:
    """Starts `broky sub`, and waits for its first line on stderr."""
    process = command(net, host, nodes, "sub", *args, stdout=stdout, stderr=subprocess.PIPE)
    process.stderr.readline()
    return process


def producer(net: Any, host: int, nodes: list[int], *flags: object, keys: int = 1024, lines: int = 10**9) -> Any:
    """Starts `broky push` with messages of 1,000 bytes, whose keys match load.*."""
    program = f'BEGIN {{ for (i = 0; i < {lines}; i++) printf "load.%d\\t%s\\n", i % {keys}, "{"x" * 1000}" }}'
    source = net.spawn(host, ["awk", program], stdout=subprocess.PIPE)
    return command(net, host, nodes, "push", "--keyed", "--quiet", *flags, stdin=source.stdout)


def total(net: Any, nodes: Iterable[int], name: str) -> int:
    """The sum of the metrics whose names begin with `name`."""
    return int(sum(value for node in nodes for key, value in net.metrics(node).items() if key.startswith(name)))


def carried(net: Any, sources: Iterable[int], targets: list[int]) -> int:
    """The bytes that have gone from some hosts to others."""
    counts = net.stats()["bytes"]
    return int(sum(counts[source][target] for source in sources for target in targets))


def restart(net: Any, host: int) -> None:
    """Kills a node and starts it again. Returns when the new process has registered."""
    net.nodes[host].kill()
    net.nodes[host].wait()
    net.start(host)
    wait("new process", lambda: any(node["is_me"] for node in net.status(host)["cluster"]["nodes"]))
