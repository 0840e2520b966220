"""Installs the files of a release as a user does who has no checkout and no Rust.

    scripts/check package DIR      a folder that scripts/release has filled

pip installs the wheel in a new virtual environment. dpkg installs, upgrades and removes the Debian package in a folder of its own,
and a stand-in records the calls of systemctl. So nothing on this machine changes.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import zipfile
from pathlib import Path
from typing import Any

from checks.nodes import Cluster
from checks.script import ROOT, need_tool, plain_parser, side_by_side, unavailable

WITHOUT_RUST = "/usr/bin:/bin"
USER_TEST = """
def test_order_arrives(broky_client):
    orders = broky_client.subscribe("orders.*")
    broky_client.push("orders.eu", "one chair")
    assert orders.receive(timeout=30).text == "one chair"
"""


def main() -> None:
    parser = plain_parser(__doc__)
    parser.add_argument("files", type=Path, metavar="DIR")
    files = parser.parse_args().files.resolve()
    if not list(files.glob("SHA256SUMS-*")):
        unavailable(f"{files} has no release", "run scripts/release")
    if not shutil.which("auditwheel"):
        unavailable("the program auditwheel is missing", "run .ci/run packages")
    need_tool("dpkg")
    with tempfile.TemporaryDirectory() as folder:
        work = Path(folder)
        side_by_side({
            "checksums": lambda: check_sums(files),
            "wheel": lambda: check_wheel(only(files, "*.whl"), work / "wheel"),
            "archive": lambda: check_archive(only(files, "*.tar.gz"), work / "archive"),
            "Debian package": lambda: Dpkg(only(files, "*.deb"), work / "deb").check(),
        })


def only(folder: Path, pattern: str) -> Path:
    found = list(folder.glob(pattern))
    assert len(found) == 1, f"{folder} has {len(found)} files {pattern}"
    return found[0]


def run(*command: str | Path, **options: Any) -> str:
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False, timeout=300, **options)
    assert done.returncode == 0, f"{' '.join(map(str, command))}: exit code {done.returncode}\n{done.stdout}"
    return str(done.stdout)


def check_sums(files: Path) -> str:
    sums = only(files, "SHA256SUMS-*")
    checked = re.findall(r"^(.*): OK$", run("sha256sum", "--check", sums, cwd=files, env={"PATH": WITHOUT_RUST}), re.MULTILINE)
    assert {*checked, sums.name} == {file.name for file in files.iterdir()}, f"only {checked} have checksums"
    return f"{len(checked)} files"


def check_notices(text: str) -> None:
    for wanted in ("\nopenraft v", "\nring v", "\nruzstd v", "Daan Leijen", "GNU C Library"):
        assert wanted in text, f"the notices lack {wanted!r}"


def check_wheel(wheel: Path, work: Path) -> str:
    tag = re.search(r'consistent with the following platform tag: "(\w+)"', " ".join(run("auditwheel", "show", wheel).split()))
    assert tag and tag[1].startswith("manylinux_2_17") and tag[1] in wheel.name, f"auditwheel finds {tag and tag[1]}"
    with zipfile.ZipFile(wheel) as content:
        check_notices(content.read(next(name for name in content.namelist() if name.endswith("NOTICES"))).decode())
    # The environment is not activated, so the fixture must find the program without PATH.
    user = {"cwd": work, "env": {**{k: v for k, v in os.environ.items() if not k.startswith("BROKY_")}, "PATH": WITHOUT_RUST}}
    run(sys.executable, "-m", "venv", work)
    run(work / "bin/pip", "install", "--only-binary", ":all:", wheel, "pytest", **user)
    version = run(work / "bin/python", "-c", "import broky; print(broky.__version__)", **user)
    assert run(work / "bin/broky", "--version", **user) == f"broky {version}"
    (work / "test_orders.py").write_text(USER_TEST)
    assert "1 passed" in run(work / "bin/pytest", "test_orders.py", **user)
    assert "verdict: nothing lost" in run(work / "bin/broky", "demo", "--lines", "100000", **user)
    return f"{tag[1]}; import, the pytest fixture and the demo work"


def check_program(prefix: Path) -> None:
    """Runs serve, push, sub and a tool with only the files below this folder."""
    broky = prefix / "bin/broky"
    check_notices((prefix / "share/doc/broky/THIRD-PARTY-NOTICES").read_text())
    with Cluster(str(broky), size=1) as cluster:
        cluster.push(b"1\n2\n3\n", "numbers")
        assert run(broky, "sub", "--quiet", "--from", "earliest", "--until-end", "--server", *cluster.clients, env={}) == "1\n2\n3\n"
        run(broky, "tools", "link", cluster.folder, env={})


def check_archive(archive: Path, work: Path) -> str:
    with tarfile.open(archive) as content:
        assert {member.uid for member in content} == {0}
    work.mkdir()
    run("tar", "xzf", archive, "--strip-components", "1", "-C", work)
    check_program(work)
    return "serve, push and sub work"


class Dpkg:
    """dpkg with a root folder of its own."""

    def __init__(self, package: Path, root: Path) -> None:
        self.package = package
        self.root = root
        self.calls = root / "systemctl.calls"
        for folder in ("var/lib/dpkg", "run/systemd/system", "etc/systemd/system/multi-user.target.wants", "stand-ins"):
            (root / folder).mkdir(parents=True)
        (root / "stand-ins/systemctl").write_text(f'#!/bin/sh\necho "$*" >>{self.calls}\n')
        (root / "stand-ins/systemctl").chmod(0o755)

    def call(self, *arguments: str | Path) -> str:
        """Returns the calls of systemctl that this call of dpkg makes."""
        self.calls.write_text("")
        run("dpkg", f"--root={self.root}", f"--log={self.root}/dpkg.log", "--force-not-root", "--force-script-chrootless",
            *arguments, env={"PATH": f"{self.root}/stand-ins:{WITHOUT_RUST}:/usr/sbin:/sbin"})
        return self.calls.read_text()

    def check(self) -> str:
        self.call("--install", self.package)
        check_program(self.root / "usr")
        pages = [f"man/man1/{page}.1.gz" for page in ("broky", "broky-push", "broky-sub")]
        for file in (*pages, "bash-completion/completions/broky.bash"):
            assert (self.root / "usr/share" / file).stat().st_size, f"{file} is empty"
        self.check_units()
        self.check_upgrade_and_removal()
        return "serve, push and sub work; so do an upgrade and the removal"

    def check_units(self) -> None:
        for unit in (*ROOT.glob("packaging/*.service"), *ROOT.glob("packaging/*.socket")):
            text = (self.root / "lib/systemd/system" / unit.name).read_text()
            assert text, f"{unit.name} is empty"
            for program in re.findall(r"^ExecStart=(\S+)", text, re.MULTILINE):
                assert os.access(f"{self.root}{program}", os.X_OK), f"a unit starts {program}, which the package lacks"
        node = (self.root / "lib/systemd/system/broky.service").read_text()
        assert "\nEnvironment=BROKY_DATA_DIR=%S/broky\n" in node, "a node would have no data directory"

    def check_upgrade_and_removal(self) -> None:
        enabled = self.root / "etc/systemd/system/multi-user.target.wants/broky.service"
        enabled.symlink_to("/lib/systemd/system/broky.service")
        calls = self.call("--install", self.package)
        assert calls == "daemon-reload\n", f"an upgrade must only reload the units, but called: {calls}"
        assert (self.root / "etc/needrestart/conf.d/broky.conf").stat().st_size, "needrestart would restart the node"
        assert re.search(r"^stop .*broky\.service", self.call("--remove", "broky"), re.MULTILINE), "the node keeps running"
        self.call("--purge", "broky")
        assert not enabled.is_symlink(), "the purge leaves the node enabled"
