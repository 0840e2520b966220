"""Pastes the blocks of README.md into a fresh bash, one after the other, and checks what they print.

    scripts/check readme [--binary target/release/broky] --wheel FILE

- `sh` blocks are typed as they are into one interactive bash on a terminal of its own. Every command must succeed.
- `text` blocks are output of the block before them: these lines must appear, in this order. `...` is any text.
- `js` blocks must be lines of an example program, in their order. Other checks compile and run those.
- `python` blocks run in that bash, with the package of the wheel (scripts/build-wheel).

Nothing is compiled here. A stand-in for `cargo` takes `build --release` as done, lets `run --release -- ..` start the given
binary, and skips `test --workspace`; it refuses everything else. The blocks run in a folder that has all files of this one.

The blocks use the ports 7400 to 7422 on loopback. Ends every process that it has started. Needs Python's standard library,
bash and grpcurl. Exit status: 0, 1 when a block does not work, 69 without a binary or the package,
75 when a port is taken.
"""

import argparse
import os
import shlex
import sys
import tempfile
import time
import zipfile
from pathlib import Path

from checks.manual.blocks import Block, BlockError, Shell, blocks_of, check_output, taken_ports
from checks.nodes import ROOT

PORTS = [7400 + 10 * node + kind for node in range(3) for kind in range(3)]
EXAMPLES = {"js": "examples/worker.mjs"}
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


def check_excerpt(text: str, example: str) -> None:
    """Fails unless the example has these lines in this order."""
    rest = (line.strip() for line in (ROOT / example).read_text().splitlines())
    for line in text.splitlines():
        if line.strip() not in rest:
            raise BlockError(f"{example} does not continue with {line!r}")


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
            elif block.language in EXAMPLES:
                check_excerpt(block.text, EXAMPLES[block.language])
            else:
                raise BlockError(f"no check is known for {block.language!r}")
        except (BlockError, AssertionError) as error:
            raise BlockError(f"README.md, line {block.line}: {error}") from error
        print(f"ok      line {block.line}, {block.language}: {time.monotonic() - started:.1f} s", flush=True)
    if left := shell.processes():
        raise BlockError(f"README.md leaves processes behind: {left}")


def main() -> None:
    """Runs the command."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binary", type=Path, default=ROOT / "target" / "release" / "broky", help="the broky to run")
    parser.add_argument("--wheel", type=Path, required=True, help="the Python package")
    options = parser.parse_args()
    binary: Path = options.binary.absolute()
    if not os.access(binary, os.X_OK):
        print(f"readme: {binary} is not there: cargo build --release", file=sys.stderr)
        sys.exit(69)
    if not options.wheel.is_file():
        print(f"readme: {options.wheel} is not there: scripts/build-wheel", file=sys.stderr)
        sys.exit(69)
    if taken := taken_ports(PORTS):
        print(f"readme: other processes use the ports {taken}, which README.md needs", file=sys.stderr)
        sys.exit(75)
    blocks = blocks_of((ROOT / "README.md").read_text())
    with tempfile.TemporaryDirectory() as folder:
        with zipfile.ZipFile(options.wheel) as wheel:
            wheel.extractall(Path(folder) / "package")
        variables = {"PATH": f"{folder}/bin:{os.environ['PATH']}", "HOME": folder, "PYTHONPATH": f"{folder}/package"}
        shell = Shell(prepare(Path(folder), binary), variables, BLOCK_SECONDS)
        try:
            check(blocks, shell)
        except BlockError as error:
            print(f"FAILED  {error}", flush=True)
            sys.exit(1)
        finally:
            shell.end()
