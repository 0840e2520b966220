"""Compares the Python package and its adapters for Celery, kombu and Channels with a release, by griffe.

griffe does not compare the types of arguments and results. It also cannot see the names in an application's settings. So this
module compares the extras, the entry points, and the options of the adapters itself.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import griffe
import tomllib

from checks.compatibility.interface_edits import Edit, edited_copy, expect_all, expect_none, unintended
from checks.script import ROOT

PACKAGE = "python/package/broky"
# Private modules with public names: typed dictionaries of keyword arguments, and the fixtures for pytest.
PRIVATE = ("_options", "_fixtures")
# The constants of the adapters that list the options of a URL, of the transport, and of `broker_use_ssl`.
OPTION_LIST = re.compile(r"\w*OPTIONS|SSL_NAMES")
COLOUR = re.compile(r"\x1b\[\d+m")
INTENDED = {r"\bcompact_resume_token\b": "`resume_token` for `compact_resume_token`"}
BREAKS = {
    r"aio\.py.*connect.*removed": Edit(f"{PACKAGE}/aio.py", "def connect(", "def renamed("),
    r"Message\.key.*removed": Edit(f"{PACKAGE}/_native.pyi", "def key(", "def renamed("),
    r"token_file.*removed": Edit(f"{PACKAGE}/_options.py", "    token_file:", "    renamed:"),
    r"broky_client.*removed": Edit(f"{PACKAGE}/_fixtures.py", "def broky_client(", "def renamed("),
    r"Backend\.as_uri.*removed": Edit(f"{PACKAGE}/celery/_backend.py", "def as_uri(", "def renamed("),
    r"Transport\.drain_events\(timeout\).*removed": Edit(f"{PACKAGE}/kombu/_transport.py", "Any, timeout:", "Any, renamed:"),
    r"BrokyChannelLayer\.__init__\(group_expiry\)": Edit(f"{PACKAGE}/channels/_layer.py", "group_expiry: float", "renamed: float"),
    r"BrokyChannelLayer\.__init__\(timeout\).*default": Edit(f"{PACKAGE}/channels/_layer.py", "timeout: float = 30", "timeout: float = 3"),
    r"zone in TEXT_OPTIONS": Edit(f"{PACKAGE}/kombu/_settings.py", ', "zone"', ""),
    r"max_attempts in QUEUE_OPTIONS": Edit(f"{PACKAGE}/kombu/_broker.py", '"max_attempts", ', ""),
    r"setting global_keyprefix": Edit(f"{PACKAGE}/kombu/_settings.py", '"global_keyprefix"', '"renamed"'),
    r"transport broky": Edit(f"{PACKAGE}/kombu/__init__.py", 'ALIASES["broky"]', 'ALIASES["renamed"]'),
    r"entry point broky of celery": Edit("python/pyproject.toml", 'broky = "broky.celery:', 'renamed = "broky.celery:'),
    r"extra channels": Edit("python/pyproject.toml", "\nchannels = [", "\nrenamed = ["),
}
ADDITIONS = [
    Edit(f"{PACKAGE}/aio.py", '__all__ = ["Client",', 'def added() -> None: ...\n__all__ = ["added", "Client",'),
    Edit(f"{PACKAGE}/channels/_layer.py", "timeout: float = 30,", "timeout: float = 30, added: int = 0,"),
    Edit(f"{PACKAGE}/kombu/_settings.py", ', "zone"', ', "zone", "added"'),
]


def check(release: Path) -> str:
    expect_none(unintended(compare(release, ROOT), INTENDED))
    with_additions = compare(release, edited_copy("python", "python", ADDITIONS))
    expect_none(unintended(with_additions, INTENDED), "planted additions count as breaks")
    expect_all(BREAKS, compare(release, edited_copy("python", "python", BREAKS.values())))
    return f"the interface is kept, {len(ADDITIONS)} planted additions passed, and {len(BREAKS)} planted breaks were found"


def compare(old: Path, new: Path) -> Iterator[str]:
    before, after = (griffe.load("broky", search_paths=[it / "python/package"], resolve_aliases=True) for it in (old, new))
    for pair in ((before, after), *((before[name], after[name]) for name in PRIVATE)):
        breakages = griffe.find_breaking_changes(*pair)
        yield from (COLOUR.sub("", it.explain()) for it in breakages if not is_still_ancestor(it))
    yield from (f"{name} was removed" for name in sorted(set(settings(old)) - set(settings(new))))


def is_still_ancestor(breakage: griffe.Breakage) -> bool:
    """griffe calls a base class removed when another class now stands in between."""
    if not isinstance(breakage, griffe.ClassRemovedBaseBreakage) or not isinstance(breakage.obj, griffe.Class):
        return False
    ancestors = breakage.obj.mro()
    # That order lacks the classes of other packages, such as NamedTuple.
    foreign = {base.canonical_path for ancestor in ancestors for base in ancestor.bases if not isinstance(base, str)}
    return {base.canonical_path for base in breakage.old_value} <= {ancestor.path for ancestor in ancestors} | foreign


def settings(source: Path) -> Iterator[str]:
    """The names that an application can have in its requirements and its settings."""
    project = tomllib.loads((source / "python/pyproject.toml").read_text())["project"]
    yield f"the package {project['name']}"
    yield from (f"the extra {extra}" for extra in project["optional-dependencies"])
    yield from (f"the entry point {name} of {group}" for group, names in project["entry-points"].items() for name in names)
    for file in (file for adapter in ("celery", "kombu") for file in (source / PACKAGE / adapter).glob("*.py")):
        text = file.read_text()
        yield from (f"the setting {name}" for name in re.findall(r'(?:options|conf)(?:\.get\("|\["|\.(?=result_))(\w+)', text))
        yield from (f"the transport {name}" for name in re.findall(r'TRANSPORT_ALIASES\["(\w+)"\]', text))
        for statement in ast.parse(text).body:
            if isinstance(statement, ast.Assign) and OPTION_LIST.fullmatch(constant := ast.unparse(statement.targets[0])):
                yield from (f"the option {it.value!s} in {constant}" for it in ast.walk(statement) if isinstance(it, ast.Constant))
