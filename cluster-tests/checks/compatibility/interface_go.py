"""Compares the Go package with a release, by the compiler.

interfaces/uses.go writes a program that uses each exported name of the release with its exact type. That program must compile with
today's package. The usual tool, apidiff, needs the Go proxy, which the stages do without.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

from checks.clients.languages import attempt, run
from checks.compatibility.interface_edits import Edit, edited_copy, empty_folder, expect_all, expect_none
from checks.nodes import ROOT

PACKAGE = "clients/go"
BREAKS = {
    r"module path": Edit(f"{PACKAGE}/go.mod", "module broky", "module renamed"),
    r"^Postpone:.*undefined": Edit(f"{PACKAGE}/work.go", "func Postpone(", "func Renamed("),
    r"^Client\.Cancel:.*missing method": Edit(f"{PACKAGE}/queue.go", ") Cancel(", ") Renamed("),
    r"^Subscription\.ID:.*wrong type": Edit(f"{PACKAGE}/subscribe.go", ") ID()", ") ID(...int)"),
    r"^Is:": Edit(f"{PACKAGE}/errors.go", "func Is(err error, codeOrCause string)", "func Is(err error, codeOrCause string, _ ...int)"),
    r"^Options\.TokenFunc:": Edit(f"{PACKAGE}/client.go", "\tTokenFunc func(context.Context) (string, error)",
                                  "\tTokenFunc interface{ Renamed() }"),
    r"^ReadOptions\.Stale:.*undefined": Edit(f"{PACKAGE}/values.go", "Stale", "Renamed"),
    r"^Range is comparable:": Edit(f"{PACKAGE}/message.go", "type Range struct {", "type Range struct {\nAdded []int"),
    r"^CodeDenied has its value:": Edit(f"{PACKAGE}/errors.go", '= "DENIED"', '= "RENAMED"'),
    r"^Earliest:": Edit(f"{PACKAGE}/subscribe.go", "Earliest Start =", "Earliest ="),
    r"^CodeBacklogFull:": Edit(f"{PACKAGE}/errors.go", '= "BACKLOG_FULL"', 'string = "BACKLOG_FULL"'),
}
# Keeps the package with the breaks compiling.
REPAIRS = [Edit(f"{PACKAGE}/client.go", ", tokenFunc: options.TokenFunc", "")]
ADDITIONS = [
    Edit(f"{PACKAGE}/client.go", "type Options struct {", "func Added() {}\nfunc (c *Client) Added() {}\ntype Options struct {\nAdded int"),
    Edit(f"{PACKAGE}/errors.go", "codeOrCause", "renamed"),
    Edit(f"{PACKAGE}/values.go", "type ReadOptions struct {", "type ReadOptions = Renamed\ntype Renamed struct {"),
]


def check(release: Path) -> str:
    module = module_path(release)
    program = run(release / PACKAGE, "go", "run", ROOT / "cluster-tests/checks/compatibility/interfaces/uses.go")
    expect_none(compare(module, program, release), "uses.go writes a program that the release itself rejects")
    expect_none(compare(module, program, ROOT))
    expect_none(compare(module, program, edited_copy("go", PACKAGE, ADDITIONS)), "planted additions count as breaks")
    expect_all(BREAKS, compare(module, program, edited_copy("go", PACKAGE, [*BREAKS.values(), *REPAIRS])))
    return f"the interface is kept, {len(ADDITIONS)} planted additions passed, and {len(BREAKS)} planted breaks were found"


def module_path(source: Path) -> str:
    return run(source / PACKAGE, "go", "list", "-m").strip()


def compare(module: str, program: str, source: Path) -> Iterator[str]:
    if (path := module_path(source)) != module:
        yield f"the module path is {path}, not {module}"
    folder = empty_folder("go")
    (folder / "uses.go").write_text(program)
    run(folder, "go", "mod", "init", "uses")
    run(folder, "go", "mod", "edit", f"-require={module}@v0.0.0", f"-replace={module}={source / PACKAGE}")
    done = attempt(folder, "go", "build", "-gcflags=-e", ".")
    errors = re.findall(r"^(?:\./)?uses\.go:(\d+):\d+: (.*(?:\n\t.*)*)", done.stderr, re.MULTILINE)
    assert errors or not done.returncode, f"the package in {source} does not compile: {done.stderr}"
    lines = program.splitlines()
    for line, error in errors:
        yield f"{lines[int(line) - 1].rpartition('// ')[2]}: {error}"
