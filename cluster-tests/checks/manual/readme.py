"""Pastes the blocks of README.md into a fresh bash, one after the other, and checks what they print.

    scripts/check readme [--binary target/release/broky] --wheel FILE

- `sh` blocks are typed as they are into one interactive bash on a terminal of its own. Every command must succeed.
- `text` blocks are output of the block before them: these lines must appear, in this order. `...` is any text.
- `python` blocks run in that bash, with the package of the wheel (scripts/build-wheel).

The blocks run twice. The second time, the nodes load the data that they have saved, and the blocks before the first node are left out.

Nothing is compiled here. A stand-in for `cargo` takes `build --release` as done, lets `run --release -- ..` start the given
binary, and skips `test --workspace`; it refuses everything else. The blocks run in a folder that has all files of this one.

The blocks use the ports 7400 to 7422 on loopback. Ends every process that it has started. Needs Python's standard library,
bash and grpcurl. Exit status: 0, 1 when a block does not work, 69 without a binary or the package,
75 when a port is taken.
"""

import os
import shlex
import sys
import tempfile
import time
from itertools import dropwhile
from pathlib import Path

from checks.manual.blocks import Block, BlockError, Shell, blocks_of, check_output, taken_ports
from checks.script import ROOT, need_wheel, new_parser, unpack_wheel

PORTS = [7400 + 10 * node + kind for node in range(3) for kind in range(3)]
# The demo pushes two million lines. Everything else takes seconds.
BLOCK_SECONDS = 300
CARGO = """#!/bin/sh
case "$*" in
    "build --release") ;;
    "run --release -- "*) shift 3; exec {binary} "$@" ;;
    "test --workspace") echo "skipped: the tests have a step of their own" ;;
    *) echo "scripts/check readme cannot stand in for: cargo $*" >&2; exit 1 ;;
esac
"""


def prepare(folder: Path, binary: Path) -> Path:
    """Makes a folder that looks like the repository after a build, and a stand-in for cargo. Returns the folder."""
    copy = folder / "broky"
    release = copy / "target" / "release"
    release.mkdir(parents=True)
    for entry in ROOT.iterdir():
        if entry.name not in {"target", ".git"}:
            (copy / entry.name).symlink_to(entry)
    (release / "broky").symlink_to(binary)
    cargo = folder / "bin" / "cargo"
    cargo.parent.mkdir()
    cargo.write_text(CARGO.format(binary=shlex.quote(str(binary))))
    cargo.chmod(0o755)
    return copy


def check(blocks: list[Block], shell: Shell) -> None:
    """Tries all blocks in order."""
    output = ""
    for block in blocks:
        started = time.monotonic()
        try:
            if block.language in {"sh", "python"}:
                as_python = shlex.join([sys.executable, "-c", block.text]) + "\n"
                output = shell.run(block.text if block.language == "sh" else as_python)
                if "failed with " in output:
                    raise BlockError(f"a command failed:\n{output}")
            elif block.language == "text":
                check_output(block.text, output)
            else:
                raise BlockError(f"no check is known for {block.language!r}")
        except (BlockError, AssertionError) as error:
            raise BlockError(f"README.md, line {block.line}: {error}") from error
        print(f"ok      line {block.line}, {block.language}: {time.monotonic() - started:.1f} s", flush=True)
    if left := shell.processes():
        raise BlockError(f"README.md leaves processes behind: {left}")


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--wheel", type=need_wheel, required=True, help="the Python package")
    options = parser.parse_args()
    if taken := taken_ports(PORTS):
        print(f"readme: other processes use the ports {taken}, which README.md needs", file=sys.stderr)
        sys.exit(75)
    blocks = blocks_of((ROOT / "README.md").read_text())
    with tempfile.TemporaryDirectory() as folder:
        variables = {"PATH": f"{folder}/bin:{os.environ['PATH']}", "HOME": folder,
                     "PYTHONPATH": unpack_wheel(options.wheel, Path(folder) / "package")}
        shell = Shell(prepare(Path(folder), Path(options.binary)), variables, BLOCK_SECONDS)
        try:
            check(blocks, shell)
            saved = list(shell.folder().glob("state/broky/*/saved.bin"))
            if len(saved) != 3:
                raise BlockError(f"the three nodes have saved only {saved}")
            check(list(dropwhile(lambda block: "broky serve" not in block.text, blocks)), shell)
        except BlockError as error:
            print(f"FAILED  {error}", flush=True)
            sys.exit(1)
        finally:
            shell.end()
