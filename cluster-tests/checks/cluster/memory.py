"""Compares the manual's tables of the memory with the limits that nodes report, and with the resident memory of full nodes."""

from __future__ import annotations

import re
import subprocess
from functools import partial
from itertools import count

from checks.nodes import MIB, Cluster, Node, post
from checks.script import ROOT, in_turn, new_parser, run_part

SECTIONS = (("docs/sizing.md", "Memory"), ("docs/internals/data-path.md", "The memory of the process"))
PAGE = "".join((ROOT / page).read_text().split(f"\n## {title}\n")[1].split("\n#")[0] for page, title in SECTIONS)
# One producer fills a node. This allows for its connection and its requests in transit.
PRODUCER_BYTES = 16 * MIB
SHAPES = (("--workers", "1"), ("--workers", "4", "--shards", "4"))


def documented(text: str, memory: int, shares: int = 0) -> dict[str, int]:
    """The limit of each part in these rows of the table."""
    rows = re.findall(r"^\| `(\w+)` \|[^|]+\| ([^|]+) \|", text, re.MULTILINE)
    return {part: evaluate(limit, memory, shares) for part, limit in rows}


def evaluate(limit: str, memory: int, shares: int = 0) -> int:
    formula = re.fullmatch(r"([MC])/(\d+)(?: \+ (\d+) MiB)?(?:, at least (\d+) MiB)?", limit)
    assert formula, f"the limit {limit!r} is no formula"
    divisor, added, least = map(int, formula.groups("0")[1:])
    base = memory if formula[1] == "M" else memory - shares
    return max(base // divisor + added * MIB, least * MIB)


def compare(binary: str, memory: int, shares: int = 0) -> None:
    cluster = Cluster(binary, "--memory", str(memory), "--workers", "2", "--shards", "2", size=1)
    if shares:
        cluster.use_access(f'[users.a]\ntoken = "sha256:{"0" * 64}"\npush = ["a.*"]\nshare = "{shares // MIB}MiB"')
    with cluster:
        metrics = cluster.nodes[0].metrics()
    reported = {name.split('"')[1]: int(value) for name, value in metrics.items() if name.startswith("broky_memory_limit_bytes")}
    differences = reported.items() ^ documented(PAGE, memory, shares).items()
    assert not differences, f"at {memory // MIB} MiB, the node and the page differ in {sorted(differences)}"


def limits(binary: str) -> str:
    compared = []
    for memory in (128 * MIB, 512 * MIB, 2_048 * MIB, 8_192 * MIB):
        try:
            compare(binary, memory)
            compared.append(memory // MIB)
        except AssertionError as error:
            # A node refuses a --memory that this machine lacks.
            if "is too much" not in str(error):
                raise
    compare(binary, 32 * MIB)
    compare(binary, 128 * MIB, shares=20 * MIB)
    return f"nodes report the limits of the page with 32 MiB, with a share, and with {compared} MiB"


def push(cluster: Cluster, key: str, size: int, total: int) -> None:
    process = cluster.run("push", "--keyed=:", stdin=subprocess.PIPE)
    assert process.stdin
    lines = b"".join(f"{key}.{number}:".encode().ljust(size, b"x") + b"\n" for number in range(MIB // size))
    with process.stdin:
        for _ in range(total // MIB):
            process.stdin.write(lines)
    assert process.wait() == 0, f"the push of {key} has failed"


def filled(binary: str, memory: int, shape: tuple[str, ...]) -> str:
    """Fills the history first, so that values and queues must take its memory."""
    table = documented(PAGE, memory)
    with Cluster(binary, "--memory", str(memory), *shape, size=1) as cluster:
        node, = cluster.nodes
        push(cluster, "history", 4096, memory)
        # Far below its limit, a process needs only a sixteenth more than its history, and 16 MiB.
        full = memory + memory // 16 + 16 * MIB
        texts = [check_peak(node, memory * 3 // 4, full + PRODUCER_BYTES)]
        size = 256 << 10
        stored = size * next(n for n in count() if post(node.address, f"/v1/push/value.{n}?retain", bytes(size))[0] != 200)
        assert 0.9 * table["values"] < stored <= table["values"], f"{stored} bytes of values fit"
        for name in ("a", "b"):
            cluster.create_group(name, f"{name}.*", when_full="drop_oldest")
            push(cluster, name, 4096, table["queues"])
        push(cluster, "history", 4096, memory)
        queues = node.metric("broky_backlogs_bytes")
        assert table["queues"] / 2 < queues <= table["groups"], f"the queues have {queues} bytes"
        # During a flood, the allocator also keeps freed memory.
        texts.append(check_peak(node, memory * 3 // 4, full + memory // 8 + 128 * MIB))
    return "; with values and queues, ".join(texts)


def check_peak(node: Node, least: int, most: int) -> str:
    peak = node.memory_bytes("VmHWM") - node.memory_bytes("RssFile")
    text = f"{peak // MIB} of {most // MIB} MiB resident"
    assert least <= peak <= most, text
    return text


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--fill", type=int, nargs="*", default=[128], metavar="MIB", help="the sizes of the full nodes")
    options = parser.parse_args()
    run_part("limits", partial(limits, options.binary))
    in_turn({f"{size} MiB, {' '.join(shape)}": partial(filled, options.binary, size * MIB, shape) for size in options.fill for shape in SHAPES})
