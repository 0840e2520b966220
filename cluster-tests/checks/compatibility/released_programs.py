"""Runs the last release's own tests, checks and examples on today's packages and today's node.

    scripts/check released-programs [--binary target/release/broky] [--wheel FILE] [PART...]

`interface` compares signatures, and misses a change of behaviour. This check puts today's packages into a copy of the release, and
runs the release's scripts there, one after another:

    go        its tests of the Go package
    clients   its scenarios and examples for TypeScript and Go
    rust      its examples, which must compile. One of them runs. Its tests of the Rust client use private crates
    workers   its scenarios with its workers in all four languages
    python    its tests of the Python package and its adapters, and mypy for its examples
    jobs      its check of the commands for jobs, requests and locks
    recipes   its tutorial, its recipes and its example application, as they are written

upgrade_steps.py has the only changes to that copy, each with its entry in the changelog.
"""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
from functools import cached_property
from pathlib import Path

from checks.clients.languages import run
from checks.compatibility.interface_edits import apply_edits, expect_in_changelog
from checks.compatibility.upgrade_steps import STEPS
from checks.nodes import ADMIN_VARIABLE, THROW_AWAY, Cluster, Processes
from checks.script import RELEASES, ROOT, new_parser, released_source, run_part

PARTS = ("go", "clients", "rust", "workers", "python", "jobs", "recipes")
PACKAGES = ("clients/go", "clients/typescript", "python/package")
RUST_MANIFEST = f"""
[package]
name = "released"
edition = "2024"

[dependencies]
broky-client = {{ path = "{ROOT / 'clients/rust'}" }}
futures-util = "0.3"
rustix = {{ version = "1", features = ["process"] }}
serde_json = "1"
tokio = {{ version = "1", features = ["macros", "rt-multi-thread", "time"] }}
"""
RUST_TARGET = ROOT / "target/released-programs"


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--wheel", type=Path, help="today's Python package, for the parts workers, python and recipes")
    parser.add_argument("parts", nargs="*", metavar="PART")
    options = parser.parse_args()
    parts = options.parts or PARTS
    if unknown := set(parts).difference(PARTS):
        parser.error(f"no such part: {', '.join(unknown)}")
    if not options.wheel and {"workers", "python", "recipes"}.intersection(parts):
        parser.error("the parts workers, python and recipes need --wheel")
    with Processes() as owner:
        release = Release(owner, options.binary, options.wheel and options.wheel.resolve())
        passed = [run_part(part, getattr(release, part)) for part in parts]
    sys.exit(0 if all(passed) else 1)


def throw_away_program(binary: str, path: Path) -> str:
    """Writes a script that runs the binary. Its nodes keep only the files that their flags ask for, as the release expects.
    Its nodes and commands share an admin's token. The changelog has both upgrade steps.
    """
    variables = [f"{name}={value}" for name, value in (THROW_AWAY | ADMIN_VARIABLE).items()]
    path.parent.mkdir()
    path.write_text(f'#!/bin/sh\nexport {shlex.join(variables)}\nexec {shlex.quote(binary)} "$@"\n')
    path.chmod(0o755)
    return str(path)


class Release:
    """A copy of the last release with today's packages. Each part is a method."""

    def __init__(self, owner: Processes, binary: str, wheel: Path) -> None:
        self.owner = owner
        self.binary = throw_away_program(binary, owner.folder / "program/broky")
        self.wheel = wheel
        self.root = owner.folder / "release"
        source = released_source(RELEASES[-1])
        shutil.copytree(source, self.root, symlinks=True, ignore=shutil.ignore_patterns("target"))
        for package in PACKAGES:
            shutil.rmtree(self.root / package)
            shutil.copytree(ROOT / package, self.root / package, ignore=shutil.ignore_patterns("*_test.go"))
        for test in (source / "clients/go").glob("*_test.go"):
            shutil.copy(test, self.root / "clients/go")
        for entry, edits in STEPS.items():
            expect_in_changelog(entry)
            apply_edits(self.root, edits)
        (self.root / "target").mkdir()
        (ROOT / "target/go").mkdir(exist_ok=True)
        (self.root / "target/go").symlink_to(ROOT / "target/go")  # Go's standard library is compiled there

    def check(self, name: str, *arguments: str | Path) -> str:
        command = [self.root / "scripts/check", name, "--binary", self.binary, *arguments]
        process = self.owner.spawn(command, cwd=self.root, stderr=None)
        try:
            assert process.wait() == 0, f"the release's check ends with exit code {process.returncode}"
        finally:
            # The script then ends its own nodes.
            process.terminate()
            process.wait()
        return "the release's check passes"

    @cached_property
    def rust_programs(self) -> Path:
        """Builds the examples and the worker. Returns the folder with the programs."""
        project = self.owner.folder / "rust"
        shutil.copytree(self.root / "clients/rust/examples", project / "src/bin")
        shutil.copy(self.root / "cluster-tests/examples/driver.rs", project / "src/bin")
        shutil.copy(ROOT / "Cargo.lock", project)
        (project / "Cargo.toml").write_text(RUST_MANIFEST)
        hello = project / "src/bin/hello.rs"
        hello.write_text(hello.read_text().replace('["127.0.0.1:7400"]', "std::env::args().skip(1)"))
        variables = {**os.environ, "CARGO_PROFILE_DEV_DEBUG": "0", "CARGO_INCREMENTAL": "0"}
        subprocess.run(["cargo", "build", "--quiet", "--target-dir", RUST_TARGET], cwd=project, env=variables, check=True)
        return RUST_TARGET / "debug"

    def go(self) -> str:
        run(self.root / "clients/go", "go", "test", ".")
        return "the release's tests pass"

    def clients(self) -> str:
        return self.check("clients")

    def rust(self) -> str:
        hello = self.rust_programs / "hello"
        with Cluster(self.binary, size=1) as cluster:
            said = subprocess.check_output([hello, *cluster.clients], text=True, timeout=60)
        assert str(list(b"one chair")) in said, f"the example prints {said!r}"
        return "the release's examples compile, and one gets its message"

    def workers(self) -> str:
        return self.check("workers", "--wheel", self.wheel, "--driver", self.rust_programs / "driver")

    def python(self) -> str:
        return self.check("python", "--wheel", self.wheel)

    def jobs(self) -> str:
        return self.check("jobs")

    def recipes(self) -> str:
        return self.check("recipes", "--wheel", self.wheel)
