"""Installs broky and both clients from the git URL of this checkout's HEAD, and runs the demo and two examples with them.

    scripts/check from-git

The Rust program has no lock file, so it gets the newest versions of all libraries, as a user's program would.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from checks.nodes import ROOT, Cluster, exit_on_sigterm

DEFAULT_ADDRESS = "127.0.0.1:7400"
MANIFEST = f"""
[package]
name = "orders"
edition = "2024"

[dependencies]
broky-client = {{ git = "{ROOT.as_uri()}" }}
tokio = {{ version = "1", features = ["macros", "rt"] }}
"""


def main() -> None:
    exit_on_sigterm()
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    os.environ["CARGO_TARGET_DIR"] = str(ROOT / "target/from-git")
    [python] = re.findall(r"^```python\n(.*?)^```$", (ROOT / "README.md").read_text(), re.MULTILINE | re.DOTALL)
    rust = (ROOT / "clients/rust/examples/hello.rs").read_text()
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        broky = install_program(folder)
        print("broky:", run_demo(broky), flush=True)
        with Cluster(str(broky), size=1) as cluster:
            address = cluster.clients[0]
            print("Python:", run_python(folder / "python", python.replace(DEFAULT_ADDRESS, address)), flush=True)
            print("Rust:", run_rust(folder / "rust", rust.replace(DEFAULT_ADDRESS, address)))


def install_program(folder: Path) -> Path:
    """Runs the manual's command. In a build folder of an earlier call, cargo could take the crates of another commit."""
    [command] = re.findall(r"`(cargo install .*URL.*)`", (ROOT / "docs/deployment.md").read_text())
    (ROOT / "target").mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=ROOT / "target") as build:
        places = ["--root", str(folder), "--target-dir", build]
        subprocess.run([*command.replace("URL", ROOT.as_uri()).split(), "--quiet", *places], cwd=folder, check=True)
    return folder / "bin/broky"


def run_demo(broky: Path) -> str:
    said = subprocess.check_output([broky, "demo"], cwd=broky.parent, stderr=subprocess.STDOUT, text=True, timeout=300)
    verdict = re.search(r"verdict: nothing lost.*", said)
    assert verdict, said
    return verdict[0]


def run_python(folder: Path, program: str) -> str:
    subprocess.run([sys.executable, "-m", "venv", folder], check=True)
    subprocess.run([folder / "bin/pip", "install", "--quiet", f"git+{ROOT.as_uri()}#subdirectory=python"], check=True)
    said = subprocess.check_output([folder / "bin/python", "-c", program], cwd=folder, text=True, timeout=60).strip()
    assert said == "shipping one chair", said
    return said


def run_rust(folder: Path, program: str) -> str:
    (folder / "src").mkdir(parents=True)
    (folder / "Cargo.toml").write_text(MANIFEST)
    (folder / "src/main.rs").write_text(program)
    subprocess.run(["cargo", "build", "--quiet"], cwd=folder, check=True)
    said = subprocess.check_output([ROOT / "target/from-git/debug/orders"], text=True, timeout=60).strip()
    assert said, "the Rust client received nothing"
    return said
