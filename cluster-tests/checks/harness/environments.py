"""Runs the README's test command on a stranger's machine, once in each of eight environments, and its demo in one.

    scripts/check environments [--folder DIR] [ENVIRONMENT...]

All runs have the user `nobody`, and a copy of the source without .git under a path with a space. Their PATH has only Rust, the C
compiler, sh and coreutils. Each run has its own network namespace with only a loopback interface. The script needs root, and
ends at the first failure. The first build starts from nothing. `--folder` keeps the copy and its build for another call.

For a shorter run, name `all-at-once busy one-core`. These three have all conditions, and the others show which one causes a failure.
"""

from __future__ import annotations

import filecmp
import os
import pwd
import re
import shutil
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from checks.nodes import Processes, wait_for
from checks.script import ROOT, need_tool, plain_parser, run_part, unavailable

NOBODY = pwd.getpwnam("nobody")
AS_NOBODY = ("setpriv", f"--reuid={NOBODY.pw_uid}", f"--regid={NOBODY.pw_gid}", "--clear-groups")
# In a PID namespace, all processes of an interrupted run end with it. The shell reaps orphans, as init does.
CONTAINED = ("unshare", "--pid", "--mount-proc", "--kill-child", "sh", "-c", '"$@"; exit', "sh")
PROGRAMS = ("cc ar as ld sh cat cut dd echo env false head ln ls mkdir mkfifo mv od printenv printf rm seq sleep sort tail tee test "
            "touch tr true wc yes")
PROXIES = {name: "http://127.0.0.1:9" for it in ("http_proxy", "https_proxy", "all_proxy") for name in (it, it.upper())}
ABROAD = {"LC_ALL": "tr_TR.UTF-8", "TZ": "Asia/Kathmandu"}
TUTORIAL = dict(re.findall(r"(BROKY_\w+)=(\S+)", (ROOT / "docs/tutorial.md").read_text()))
ONE_CORE = ("taskset", "--cpu-list", str(min(os.sched_getaffinity(0))))
FEW_FILES = ("prlimit", "--nofile=1024:1024")


@dataclass(frozen=True)
class Environment:
    prefix: tuple[str, ...] = ()
    variables: dict[str, str] = field(default_factory=dict)
    busy_loops: int = 0
    has_ipv6: bool = True
    has_node: bool = False  # on the default ports
    has_demo: bool = False


ENVIRONMENTS = {
    "all-at-once": Environment(FEW_FILES, {"RUST_TEST_THREADS": "32", **PROXIES, **ABROAD, **TUTORIAL}, has_ipv6=False, has_node=True),
    "busy": Environment(FEW_FILES, busy_loops=6, has_demo=True),
    "one-core": Environment(ONE_CORE),
    "threads": Environment(variables={"RUST_TEST_THREADS": "32"}),
    "files": Environment(FEW_FILES),
    "proxy": Environment(variables={**PROXIES, **ABROAD}, has_ipv6=False),
    "tutorial": Environment(variables=TUTORIAL, has_node=True),
    "plain": Environment(),
}


class Machine:
    """A folder with the source, the tools and the crates, which `nobody` can read. Root's own home is usually closed."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.source = folder / "my projects/broky"
        self.variables = {"PATH": f"{folder}/rust/bin:{folder}/bin", "HOME": str(folder / "home"), "CARGO_NET_OFFLINE": "true"}

    def install(self) -> None:
        subprocess.run(["cargo", "fetch", "--locked", "--quiet"], cwd=ROOT, check=True)
        self.folder.chmod(0o755)
        if not (self.folder / "rust").exists():
            sysroot = Path(subprocess.check_output(["rustc", "--print", "sysroot"], text=True).strip())
            for part in ("bin", "lib"):
                shutil.copytree(sysroot / part, self.folder / "rust" / part, symlinks=True)
            (self.folder / "bin").mkdir()
            for name in PROGRAMS.split():
                (self.folder / "bin" / name).symlink_to(need_tool(name))
        registry = Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo")) / "registry"
        for part in ("index", "cache"):
            shutil.copytree(registry / part, self.folder / "home/.cargo/registry" / part, dirs_exist_ok=True)
        self.copy_source()
        subprocess.run(["chown", "-R", f"{NOBODY.pw_uid}:{NOBODY.pw_gid}", self.folder / "home", self.source], check=True)

    def copy_source(self) -> None:
        """Leaves equal files alone, so that cargo does not compile them again."""
        listed = subprocess.check_output(["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"], cwd=ROOT, text=True)
        names = {name for name in listed.split("\0") if (ROOT / name).is_file()}
        for old in [file for top in self.source.glob("*") if top.name != "target" for file in (top, *top.rglob("*"))]:
            if old.is_file() and str(old.relative_to(self.source)) not in names:
                old.unlink()
        for name in names:
            copy = self.source / name
            if not (copy.exists() and filecmp.cmp(ROOT / name, copy, shallow=False)):
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(ROOT / name, copy)

    def command(self, command: str, variables: dict[str, str]) -> list[str]:
        """Runs a line of shell as `nobody`, with no other variables than these and the machine's."""
        assignments = [f"{name}={value}" for name, value in {**self.variables, **variables}.items()]
        return [*AS_NOBODY, "env", "-i", *assignments, "sh", "-c", f"exec {command}"]

    def run(self, name: str, command: list[str]) -> str:
        """Runs a command in the source's folder, and keeps its output in target/ci. Returns its times."""
        log = ROOT / f"target/ci/environment-{name}.log"
        log.parent.mkdir(parents=True, exist_ok=True)
        begun = time.monotonic()
        with Processes() as processes, log.open("wb") as output:
            child = processes.spawn(command, cwd=self.source, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
            _, status, usage = os.wait4(child.pid, 0)
            child.returncode = os.waitstatus_to_exitcode(status)
        text = log.read_text(errors="replace")
        assert child.returncode == 0, f"see {log}\n" + (text.partition("\nfailures:")[2][:8_000] or text[-4_000:])
        passed = sum(map(int, re.findall(r"^test result: ok\. (\d+) passed", text, re.MULTILINE)))
        return f"{f'{passed} tests' if passed else 'done'} in {time.monotonic() - begun:.0f} s, with {usage.ru_utime + usage.ru_stime:.0f} s of CPU"


def main() -> None:
    parser = plain_parser(__doc__)
    parser.add_argument("--folder", type=Path, metavar="DIR", help="must be reachable for all users")
    parser.add_argument("names", nargs="*", metavar="ENVIRONMENT", help=f"{', '.join(ENVIRONMENTS)}; or `build` for no run")
    options = parser.parse_args()
    if unknown := set(options.names) - {*ENVIRONMENTS, "build"}:
        parser.error(f"no such environment: {', '.join(unknown)}")
    if os.geteuid() != 0:
        unavailable("only root can change the user and the network", "use sudo")
    command = from_readme("cargo test --workspace")
    # /tmp can be in memory, and the build has gigabytes.
    with tempfile.TemporaryDirectory(prefix="broky-environments-", dir="/var/tmp") as temporary:
        machine = Machine((options.folder or Path(temporary)).resolve())
        machine.folder.mkdir(exist_ok=True)
        machine.install()
        names = [name for name in options.names or ENVIRONMENTS if name != "build"]
        builds = {"build": f"{command} --no-run"}
        if not names or any(ENVIRONMENTS[name].has_demo for name in names):
            builds["build-release"] = "cargo build --release"
        for name, build in builds.items():
            if not run_part(name, partial(machine.run, name, [*CONTAINED, *FEW_FILES, *machine.command(build, {})])):
                sys.exit(1)
        sys.exit(0 if all(run_part(name, partial(run_tests, machine, name, command)) for name in names) else 1)


def from_readme(start: str) -> str:
    [command] = re.findall(rf"^{start}.*", (ROOT / "README.md").read_text(), re.MULTILINE)
    return str(command)


def run_tests(machine: Machine, name: str, command: str) -> str:
    environment = ENVIRONMENTS[name]
    with Processes() as beside:
        # The namespace lasts as long as this process.
        setup = "ip link set lo up" + ("" if environment.has_ipv6 else " && sysctl -q -e -w net.ipv6.conf.all.disable_ipv6=1")
        holder = beside.spawn(["unshare", "--net", "sh", "-c", f"{setup} && echo && exec cat"], stdin=subprocess.PIPE,
                              stdout=subprocess.PIPE)
        assert holder.stdout and holder.stdout.readline(), "there is no network namespace"
        inside = ["nsenter", f"--net=/proc/{holder.pid}/ns/net"]
        for _ in range(environment.busy_loops):
            beside.spawn(["sh", "-c", "while :; do :; done"])
        if environment.has_node:
            beside.spawn([*inside, *machine.command("target/debug/broky serve --data-dir none", {})], cwd=machine.source)
            ready = [*inside, str(machine.source / "target/debug/broky"), "status", "--ready"]
            wait_for("the node on the default ports", lambda: subprocess.run(ready, capture_output=True, check=False).returncode == 0)
        prefix = [*inside, *CONTAINED, *environment.prefix]
        if environment.has_demo:
            demo = from_readme("cargo run --release -- demo")
            machine.run(f"{name}-demo", [*prefix, *machine.command(demo, environment.variables)])
        return machine.run(name, [*prefix, *machine.command(command, environment.variables)])
