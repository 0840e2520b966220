"""Compares the Rust client with a release, by cargo-semver-checks.

That tool does not follow types into other crates. So this module finds the types of broky-proto and broky-net that the client
exposes, and hides the rest of these crates from it. The tool does not compare the types of arguments and results.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from checks.compatibility.interface_edits import WORK, Edit, edited_copy, expect_all, expect_none, unintended
from checks.script import ROOT, unavailable

CLIENT = "broky_client"
CRATES = (CLIENT, "broky_net", "broky_proto")
INTENDED = {
    r"\bErrorCode::cause\b": "replace `ErrorCode::cause`",
    r"\bResumeToken::to_compact_bytes\b": "use `as_bytes` for `to_compact_bytes`",
}
BREAKS = {
    r"inherent_method_missing.*Message::ts_producer": Edit("clients/rust/src/message.rs", "pub fn ts_producer(", "pub fn renamed("),
    r"enum_variant_added.*TokenError:Planted":
        Edit("proto/src/resume.rs", "pub enum TokenError {", 'pub enum TokenError { #[error("")] Planted,'),
    r"no longer exports GapReason": Edit("clients/rust/src/lib.rs", "ErrorCode, GapReason};", "ErrorCode};"),
}

Docs = dict[str, Any]  # rustdoc's JSON, by crate


def check(release: Path) -> str:
    if not shutil.which("cargo-semver-checks"):
        unavailable("cargo-semver-checks is missing", "run .ci/run interface")
    baseline = document(release, "released")
    hide_unexposed(baseline)
    expect_none(unintended(compare(baseline, ROOT, "current"), INTENDED))
    # Cargo tells the crates of two checkouts apart only by their versions.
    version = re.findall(r'^version = "(.*)"', (ROOT / "Cargo.toml").read_text(), re.MULTILINE)[0]
    versions = [Edit("Cargo.toml", f'\nversion = "{version}"', '\nversion = "99.0.0"'), Edit("Cargo.toml", f'"={version}"', '"=99.0.0"')]
    expect_all(BREAKS, compare(baseline, edited_copy("rust", ".", [*versions, *BREAKS.values()]), "planted"))
    return f"the interface is kept, and {len(BREAKS)} planted breaks were found"


def document(source: Path, name: str) -> Docs:
    """Runs rustdoc as cargo-semver-checks would."""
    flags = "-Z unstable-options --output-format json --document-private-items --document-hidden-items --cap-lints allow"
    variables = {**os.environ, "RUSTC_BOOTSTRAP": "1", "RUSTDOCFLAGS": flags, "RUSTFLAGS": "--cap-lints allow",
                 "CARGO_BUILD_BUILD_DIR": str(WORK / "build")}
    packages = [f"--package={crate.replace('_', '-')}" for crate in CRATES]
    command = ["cargo", "doc", "--quiet", "--lib", "--no-deps", "--target-dir", str(WORK / name), *packages]
    done = subprocess.run(command, cwd=source, env=variables, check=False)
    assert done.returncode == 0, f"the client in {source} does not compile"
    return {crate: json.loads((WORK / name / f"doc/{crate}.json").read_text()) for crate in CRATES}


def mentioned(value: Any) -> Iterator[int]:
    """The ids of the items that a part of an item's description names or contains."""
    if isinstance(value, list):
        for each in value:
            yield from [each] if isinstance(each, int) else mentioned(each)
    elif isinstance(value, dict):
        for key, each in value.items():
            yield from [each] if key == "id" and each is not None else mentioned(each)


def hide_unexposed(docs: Docs) -> None:
    """Makes those items of the client's crates private that a program cannot reach through the client."""
    ids = {tuple(it["path"]): (crate, id) for crate in CRATES for id, it in docs[crate]["paths"].items() if it["crate_id"] == 0}
    exposed, open_ends = set(), [(CLIENT, str(docs[CLIENT]["root"]))]
    while open_ends:
        crate, id = open_ends.pop()
        crate, id = ids.get(tuple(docs[crate]["paths"].get(id, {}).get("path", ())), (crate, id))
        item = docs[crate]["index"].get(id)
        is_public = item and item["visibility"] in ("public", "default") and "#[doc(hidden)]" not in str(item["attrs"])
        if is_public and (crate, id) not in exposed and not item["inner"].get("impl", {}).get("blanket_impl"):
            exposed.add((crate, id))
            open_ends += [(crate, str(each)) for each in mentioned(item["inner"])]
    for crate in CRATES[1:]:
        index = docs[crate]["index"]
        for id in [str(id) for item in index.values() for id in item["inner"].get("module", {}).get("items", ())]:
            target = str(index[id]["inner"].get("use", {}).get("id", id))
            if (crate, target) not in exposed and "module" not in index[id]["inner"]:
                index[id]["visibility"] = "crate"
    (WORK / "exposed").write_text("\n".join(sorted("::".join(path) for path, key in ids.items() if key in exposed)))


def exports(docs: Docs) -> set[str]:
    index = docs[CLIENT]["index"]
    items = (index[str(id)] for id in index[str(docs[CLIENT]["root"])]["inner"]["module"]["items"])
    return {item["name"] or item["inner"]["use"]["name"] for item in items if item["visibility"] == "public"}


def compare(old: Docs, source: Path, name: str) -> Iterator[str]:
    new = document(source, name)
    for export in sorted(exports(old) - exports(new)):
        yield f"{CLIENT} no longer exports {export}"
    for crate in CRATES:
        baseline = WORK / f"{crate}.json"
        baseline.write_text(json.dumps(old[crate]))
        # Without --release-type, a new minor version would allow every change.
        done = subprocess.run(["cargo-semver-checks", "semver-checks", "--release-type", "minor", "--color", "never",
                               "--baseline-rustdoc", baseline, "--current-rustdoc", WORK / name / f"doc/{crate}.json"],
                              capture_output=True, text=True, check=False)
        failures = re.findall(r"^--- failure .*?(?=^--- |\Z)", done.stdout, re.MULTILINE | re.DOTALL)
        assert failures or not done.returncode, f"cargo-semver-checks failed; a newer Rust may need a newer version of it\n{done.stderr}"
        for failure in failures:
            # One failure lists all items that break the same rule.
            items = failure.partition("Failed in:")[2].strip().splitlines()
            yield from [f"{failure.splitlines()[0]} {item.strip()}" for item in items] or [failure]
