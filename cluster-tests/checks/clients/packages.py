"""Checks the packages for TypeScript and Go without a node: their tests, types and format, and the code in their manual pages.

The same tools check the programs in cluster-tests/checks/compatibility/interfaces.
"""

from __future__ import annotations

import argparse
import json
import re
import sys
from pathlib import Path

from checks.clients.languages import install_go, install_typescript, run
from checks.compatibility.interface_typescript import install_comparison
from checks.nodes import Processes
from checks.script import ROOT, run_part

OUT_OF_DATE = "is out of date: run `npm run build` in clients/typescript"
WRONG_CALLS = """
// @ts-expect-error
await client.enqueue("mail", "x", { delay: 5 });
// @ts-expect-error
await client.push("key", { an: "object" });
// @ts-expect-error
await client.work("mail", (job) => job.atempt);
"""


def blocks(page: str, language: str) -> list[str]:
    found = re.findall(rf"^```{language}\n(.*?)^```", (ROOT / page).read_text(), re.MULTILINE | re.DOTALL)
    assert found, f"{page} has no code"
    return found


def typescript(folder: Path) -> str:
    source = ROOT / "clients/typescript"
    version = re.findall(r'^version = "(.*)"', (ROOT / "Cargo.toml").read_text(), re.MULTILINE)[0]
    assert json.loads((source / "package.json").read_text())["version"] == version, f"package.json must have the version {version}"
    install_typescript(folder)
    run(source, "tsc", "--project", "src")
    run(source, "node", "bundle.js", folder / "bundle.js")
    assert (folder / "bundle.js").read_text() == (source / "broky.js").read_text(), f"broky.js {OUT_OF_DATE}"
    run(source, "node", "--test")
    run(source, "tsc", "--declarationDir", folder / "types")
    is_current = (folder / "types/broky.d.ts").read_text() == (source / "broky.d.ts").read_text()
    assert is_current, f"broky.d.ts {OUT_OF_DATE}"
    (folder / "manual.ts").write_text("".join(blocks("docs/typescript.md", "ts")) + WRONG_CALLS)
    (folder / "readme.ts").write_text("".join(blocks("clients/typescript/README.md", "ts")))
    options = ("--strict", "--noEmit", "--skipDefaultLibCheck", "--target", "es2022", "--module", "nodenext")
    run(folder, "tsc", *options, "manual.ts", "readme.ts")
    (folder / "required.cts").write_text('import { connect } from "broky";\nconnect().push("key", "x");\n')
    run(folder, "tsc", *options, "--skipLibCheck", "--module", "node16", "required.cts")
    # Jest and Node before 20.19 cannot require an ES module.
    listing = "broky.connect(); console.log(Object.keys(broky).sort())"
    required = run(folder, "node", "--no-experimental-require-module", "-e", f'const broky = require("broky"); {listing}')
    assert required == run(folder, "node", "--input-type=module", "-e", f'import * as broky from "broky"; {listing}'), required
    lints = ("--skipLibCheck", "--noUnusedLocals", "--noUnusedParameters", "--erasableSyntaxOnly")
    run(folder, "tsc", *options, *lints, install_comparison(folder))
    return "the package passes its tests, its generated files are current, require works, and the manual's code has the types of the installed package"


def go(folder: Path) -> str:
    unformatted = run(ROOT, "gofmt", "-l", "clients/go", "examples", "cluster-tests/checks")
    assert not unformatted, f"run gofmt -w on {unformatted.split()}"
    run(ROOT / "clients/go", "go", "vet", ".")
    run(ROOT / "clients/go", "go", "test", ".")
    run(ROOT / "examples", "go", "vet", "worker.go")
    run(ROOT / "cluster-tests/checks/compatibility/interfaces", "go", "vet", "uses.go")
    install_go(folder)
    # scripts/check recipes checks the first block. The second is a program, and the others continue its function main.
    _, program, *parts = blocks("docs/go.md", "go")
    body = "".join(f"{{\n{part}}}\n" for part in [*parts, *blocks("clients/go/README.md", "go")])
    imports = 'import (\n"fmt"\n"strconv"\n"time"\n'
    (folder / "manual").mkdir()
    (folder / "manual/main.go").write_text(program.replace("import (\n", imports).rstrip().removesuffix("}") + body + "}\n")
    (folder / "first").mkdir()
    (folder / "first/main.go").write_text(program)
    run(folder, "go", "vet", "./...")
    return "the package passes its tests, and gofmt and go vet accept it, the example and the manual's code"


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    with Processes() as owner:
        passed = [run_part("typescript", lambda: typescript(owner.folder / "ts")), run_part("go", lambda: go(owner.folder / "go"))]
    sys.exit(0 if all(passed) else 1)
