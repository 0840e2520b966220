"""Compares the TypeScript package with a release: its name, its export paths, and the declarations and exports of each path.

Both packages are packed and installed, so a file that the archive lacks is found too. interfaces/compare.mts has the rules for types.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from checks.clients.languages import install_package, run
from checks.compatibility.interface_edits import Edit, edited_copy, empty_folder, expect_all, expect_none
from checks.nodes import ROOT, need_tool

PACKAGE = "clients/typescript"
MANIFEST = f"{PACKAGE}/package.json"
TYPES = f"{PACKAGE}/broky.d.ts"
CODE = f"{PACKAGE}/broky.js"
BREAKS = {
    r"name is renamed": Edit(MANIFEST, '"name": "broky"', '"name": "renamed"'),
    r"^textOf is missing at run time": Edit(CODE, "export function textOf(", "function textOf("),
    r"^Client\.cancel is missing at run time": Edit(CODE, "async cancel(", "async renamed("),
    r"^bytesOf was removed": Edit(TYPES, "export function bytesOf(", "export function renamed("),
    r"^State was removed": Edit(TYPES, "State", "Renamed"),
    r"^Client\.createQueue was removed": Edit(TYPES, "    createQueue(", "    renamed("),
    r"\.windowMs was removed": Edit(TYPES, "    windowMs?: number | undefined;", ""),
    r"^Client\.setValue\(options\) was removed": Edit(TYPES, ", options?: ValueOptions)", ")"),
    r"^Client\.push\(payload\) no longer has string":
        Edit(TYPES, "push(key: string, payload: Payload", "push(key: string, payload: Uint8Array"),
    r"^Client\.cancel needs more arguments":
        Edit(TYPES, "cancel(queue: string, name: string", "cancel(queue: string, name: string, more: 1"),
    r'^Client\.cancel\(\).* can now be "added"': Edit(TYPES, '"running" | "missing">;', '"running" | "missing" | "added">;'),
    r"^Client\.work\(options\)\.added is now required": Edit(TYPES, "type WorkOptions = {", "type WorkOptions = { added: 1;"),
    r"^Client\.work\(handler\)\(job\)\.attempt no longer has number": Edit(TYPES, "    attempt: number;", "    attempt: string;"),
    r"^BrokyError\.reason can now be undefined":
        Edit(TYPES, "    reason: string;\n    /** Whether", "    reason?: string;\n    /** Whether"),
}
# Each of these hides all other breaks.
LONE_BREAKS = {
    r"export path \. was removed": Edit(MANIFEST, '{ ".":', '{ "./renamed":'),
    r"no declarations": Edit(MANIFEST, ', "broky.d.ts"]', "]"),
}
ADDITIONS = [
    Edit(MANIFEST, '"exports": {', '"exports": { "./added": "./broky.js",'),
    Edit(CODE, "export class Client {", "export function added() {}\nexport class Client {\nadded() {}"),
    Edit(TYPES, "export class Client {", "export function added(): void;\nexport class Client {\nadded(): void;"),
    Edit(TYPES, "cancel(queue: string, name: string", "cancel(renamed: string, name: string | number, added?: 1"),
    Edit(TYPES, "type WorkOptions = {", "type WorkOptions = { added?: 1;"),
    Edit(TYPES, "type JobFields = {", "type JobFields = { added: 1;"),
    Edit(TYPES, "handler: (job: Job) => unknown,", "handler: (job: Job, added: 1) => unknown,"),
    Edit(TYPES, '"round_robin" | "key_affinity"', '"round_robin" | "key_affinity" | "added"'),
]


def check(release: Path) -> str:
    old = Project("released", release)
    expect_none(compare(old, ROOT))
    expect_none(compare(old, edited_copy("typescript", PACKAGE, ADDITIONS)), "planted additions count as breaks")
    for breaks in (BREAKS, *({pattern: edit} for pattern, edit in LONE_BREAKS.items())):
        expect_all(breaks, compare(old, edited_copy("typescript", PACKAGE, breaks.values())))
    count = len(BREAKS) + len(LONE_BREAKS)
    return f"the interface is kept, {len(ADDITIONS)} planted additions passed, and {count} planted breaks were found"


class Project:
    """A folder in which the package is installed."""

    def __init__(self, name: str, source: Path) -> None:
        self.folder = empty_folder(f"typescript-{name}")
        self.manifest: dict[str, Any] = json.loads((source / MANIFEST).read_text())
        install_package(self.folder, source)

    def importer(self, path: str) -> Path:
        """Writes a module that imports an export path as a user's program does."""
        file = self.folder / "importer.mts"
        file.write_text(f'export * as api from "{self.manifest["name"]}{path.removeprefix(".")}";\n')
        return file


def compare(old: Project, source: Path) -> Iterator[str]:
    new = Project("current", source)
    for field in ("name", "type"):
        if new.manifest.get(field) != old.manifest[field]:
            yield f"the package's {field} is {new.manifest.get(field)}, not {old.manifest[field]}"
    comparison = install_comparison(new.folder)
    for path in old.manifest["exports"]:
        if path in new.manifest.get("exports", ()):
            yield from run(new.folder, "node", comparison, old.importer(path), new.importer(path)).splitlines()
        else:
            yield f"the export path {path} was removed"


def install_comparison(project: Path) -> Path:
    """Copies compare.mts into a project, and lets it import the compiler that belongs to tsc. Returns the copy."""
    tsc = Path(need_tool("tsc", "node-typescript")).resolve()
    # In conda-forge, tsc is a script outside its package. Elsewhere, it is a link into the package.
    packaged = tsc.parents[1] / "lib/node_modules/typescript"
    (project / "node_modules/typescript").symlink_to(packaged if packaged.exists() else tsc.parents[1])
    return Path(shutil.copy(ROOT / "cluster-tests/checks/compatibility/interfaces/compare.mts", project))
