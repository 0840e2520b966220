"""Plants changes in a copy of the source, and judges the findings of the comparisons in scripts/check interface."""

from __future__ import annotations

import re
import shutil
import subprocess
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from checks.script import ROOT

WORK = ROOT / "target/interface"


class Edit(NamedTuple):
    """Replaces a text wherever one file has it."""

    file: str
    old: str
    new: str


def empty_folder(name: str) -> Path:
    shutil.rmtree(WORK / name, ignore_errors=True)
    (WORK / name).mkdir(parents=True)
    return WORK / name


def edited_copy(name: str, folder: str, edits: Iterable[Edit]) -> Path:
    """Copies one folder of the checkout, and edits the copy. Returns the root of the copy."""
    copy = empty_folder(f"{name}-source")
    files = subprocess.check_output(["git", "ls-files", "--cached", "--others", "--exclude-standard", folder], cwd=ROOT, text=True)
    for file in files.splitlines():
        if (ROOT / file).is_file():
            (copy / file).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / file, copy / file)
    apply_edits(copy, edits)
    return copy


def apply_edits(root: Path, edits: Iterable[Edit]) -> None:
    for edit in edits:
        text = (root / edit.file).read_text()
        assert edit.old in text, f"{edit.file} no longer has `{edit.old}`: bring this edit up to date"
        (root / edit.file).write_text(text.replace(edit.old, edit.new))


def expect_in_changelog(entry: str) -> None:
    """`entry` is a part of the changelog's section for the next release."""
    section = (ROOT / "CHANGELOG.md").read_text().split("\n## ")[1]
    assert entry in " ".join(section.split()), f"the changelog lacks `{entry}`"


def unintended(findings: Iterable[str], intended: Mapping[str, str]) -> list[str]:
    """Omits the findings that a key of `intended` matches. Its value is the change's entry in the changelog."""
    for entry in intended.values():
        expect_in_changelog(entry)
    return [finding for finding in findings if not any(re.search(pattern, finding) for pattern in intended)]


def expect_none(findings: Iterable[str], meaning: str = "keep the old forms working, for the programs of the last release") -> None:
    found = list(dict.fromkeys(findings))
    assert not found, "\n".join([meaning, *found])


def expect_all(breaks: Mapping[str, Edit], findings: Iterable[str]) -> None:
    """The key of each break is a pattern for its finding."""
    found = list(findings)
    missed = [f"a change of `{edit.old}` in {edit.file} was not found" for pattern, edit in breaks.items()
              if not any(re.search(pattern, finding, re.DOTALL) for finding in found)]
    assert not missed, "\n".join([*missed, "the findings are:", *found])
