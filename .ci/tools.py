"""The tools that stages need, and how this machine gets them.

Python packages, conda-forge's programs and their pinned versions go to target/tools. Debian's packages need root.
"""

from __future__ import annotations

import os
import platform
import re
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
FOLDER = ROOT / "target/tools"
RUST_MIN = re.findall(r'^rust-version = "(.*)"', (ROOT / "Cargo.toml").read_text(), re.MULTILINE)[0]


class ToolError(Exception):
    """A tool cannot be provided. The text is one line with the cause and the cure."""


class Unavailable(ToolError):
    """This machine lacks something that no installation from here can give it."""


def check_machine() -> None:
    """Fails unless this system, its Python and the compiler on PATH can run stages."""
    if os.name != "posix":
        raise ToolError("the stages need Linux: on Windows, run them in WSL")
    if sys.version_info < (3, 11):
        raise ToolError(f"Python {sys.version.split()[0]} is too old for the tools of the stages: use 3.11 or later")
    said = subprocess.run(["rustc", "--version"], capture_output=True, text=True, check=False) if shutil.which("rustc") else None
    found = said and re.match(r"rustc (\d+)\.(\d+)", said.stdout)
    if not found:
        raise ToolError(f"there is no Rust compiler on PATH: install Rust {RUST_MIN} or later, with rustup")
    if [int(found[1]), int(found[2])] < [int(part) for part in RUST_MIN.split(".")[:2]]:
        raise ToolError(f"Rust {found[1]}.{found[2]} is too old, broky needs {RUST_MIN}: run rustup update")


@cache
def provide(name: str) -> list[Path]:
    """Installs a tool of `TOOLS` if it is missing. Returns the folders that a stage needs on its PATH."""
    return TOOLS[name]() or []


def install(what: str, *command: str | Path) -> None:
    FOLDER.mkdir(parents=True, exist_ok=True)
    log = FOLDER / "install.log"
    with log.open("ab") as output:
        variables = {**os.environ, "DEBIAN_FRONTEND": "noninteractive"}
        if subprocess.run(command, env=variables, stdin=subprocess.DEVNULL, stdout=output, stderr=output, check=False).returncode:
            raise ToolError(f"the installation of {what} failed: {log.relative_to(ROOT)} has the reason")


def once(folder: Path, packages: tuple[str, ...], create: Callable[[], None]) -> list[Path]:
    """Fills a folder, unless it has these packages."""
    stamp = folder / "packages"
    if not stamp.exists() or stamp.read_text().splitlines() != list(packages):
        shutil.rmtree(folder, ignore_errors=True)
        create()
        stamp.write_text("\n".join(packages))
    return [folder / "bin"]


def pip(name: str, *packages: str) -> list[Path]:
    folder = FOLDER / name

    def create() -> None:
        if not succeeds(sys.executable, "-c", "import ensurepip"):
            apt("python3-venv")
        install("a virtual environment", sys.executable, "-m", "venv", folder)
        install(", ".join(packages), folder / "bin/pip", "install", "--disable-pip-version-check", *packages)

    return once(folder, packages, create)


def conda(name: str, *packages: str) -> list[Path]:
    folder = FOLDER / name

    def create() -> None:
        if not shutil.which("micromamba"):
            raise Unavailable(f"{packages[0]} comes from conda-forge: install micromamba")
        install(", ".join(packages), "micromamba", "create", "--yes", "--prefix", folder, "--channel", "conda-forge", *packages)

    return once(folder, packages, create)


def debian(**programs: str) -> None:
    """Installs the package of each missing program. In a keyword, `_` stands for `-`."""
    path = os.environ["PATH"] + ":/usr/sbin"
    missing = [packages for program, packages in programs.items() if not shutil.which(program.replace("_", "-"), path=path)]
    if missing:
        apt(*" ".join(missing).split())


def apt(*packages: str) -> None:
    if os.geteuid() != 0 or not shutil.which("apt-get"):
        raise Unavailable(f"programs are missing: install what Debian has in {', '.join(packages)}")
    update_apt()
    # Another run, or the system's own updates, may hold the lock.
    install(", ".join(packages), "apt-get", "install", "--yes", "--no-install-recommends", "-o", "DPkg::Lock::Timeout=300", *packages)


@cache
def update_apt() -> None:
    install("Debian's package lists", "apt-get", "update")


def succeeds(*command: str) -> bool:
    return bool(shutil.which(command[0])) and subprocess.run(command, capture_output=True, check=False).returncode == 0


def require(has: bool, reason: str) -> None:
    if not has:
        raise Unavailable(reason)


def linux() -> None:
    require(sys.platform == "linux", "this stage needs Linux: run it in a virtual machine or in hosted CI")
    debian(sysctl="procps")


def browser() -> None:
    need_browser("chromium", "google-chrome")
    debian(nginx="nginx")


def need_browser(package: str, other_program: str) -> None:
    """Accepts Debian's build of a browser, or that of its makers. Ubuntu has only snaps, which cannot use the checks' folders."""
    if shutil.which(package) or shutil.which(other_program):
        return
    is_ubuntu = platform.freedesktop_os_release()["ID"] == "ubuntu"
    require(not is_ubuntu, f"Ubuntu has no package {package} that the checks can use: install {other_program} from its makers")
    apt(package)


def prometheus() -> None:
    """Debian 12 has promtool in the package prometheus. Later systems have a package for it."""
    debian(promtool="prometheus")
    debian(promtool="promtool")


def docker() -> None:
    require(succeeds("docker", "info"), "no Docker engine answers: install and start Docker")
    has_compose = succeeds("docker-compose", "version") or succeeds("docker", "compose", "version")
    require(has_compose, "docker-compose is missing: install it, or Docker's compose plugin")


def advisories() -> list[Path]:
    """cargo-deny, with today's database of RustSec."""
    folders = provide("audit")
    has_fetched = succeeds(str(folders[0] / "cargo-deny"), "fetch", "db")
    require(has_fetched, "`cargo deny fetch db` fails: the database of advisories needs access to the internet")
    return folders


def ipv6() -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        raise Unavailable("this machine has no address ::1: turn IPv6 on for the loopback interface") from None


def history() -> None:
    is_shallow = subprocess.run(["git", "rev-parse", "--is-shallow-repository"], capture_output=True, check=False).stdout
    require(is_shallow.strip() == b"false", "the released commits are missing: use a git clone, and run git fetch --unshallow")


def kubernetes() -> list[Path]:
    require(Path("/sys/fs/cgroup/memory").is_dir(), "this Kubernetes needs cgroups of version 1: use another machine")
    debian(containerd="containerd", crun="crun", busybox="busybox", iptables="iptables", ip="iproute2", openssl="openssl")
    return conda("kubernetes", "kubernetes-server=1.34", "kubernetes-node=1.34", "kubernetes-client=1.34", "etcd=3.4",
                 "cni-plugins=1.3", "coredns=1.8")


def network_lab() -> None:
    require(Path("/dev/net/tun").exists(), "the network lab needs /dev/net/tun: load the module tun, or use another machine")
    debian(ip="iproute2", cc="gcc", nft="nftables")


def user_mode_linux() -> None:
    """A kernel with cgroups of version 2, unless this machine has them."""
    controllers = Path("/sys/fs/cgroup/cgroup.controllers")
    if not controllers.exists() or "memory" not in controllers.read_text().split():
        require(platform.machine() == "x86_64", "User-mode Linux needs x86-64: use a machine with cgroups of version 2")
        debian(**{"linux.uml": "user-mode-linux"}, ip="iproute2")
        require(guest_starts(), "User-mode Linux cannot start a process on this machine: use one with cgroups of version 2")


def guest_starts() -> bool:
    """Whether User-mode Linux can run a program here. On some hosts, its kernel kills the first one."""
    with tempfile.TemporaryDirectory() as folder:
        flags = ("rootfstype=hostfs", "ro", "con=null", "con0=null,fd:1", "quiet", f"uml_dir={folder}", "init=/bin/true")
        guest = subprocess.run(["linux.uml", *flags], env={"HOME": folder, "PATH": os.environ["PATH"]}, stdin=subprocess.DEVNULL,
                               capture_output=True, start_new_session=True, timeout=60, check=False)
    # The end of the first process is a panic too, which shows its exit code.
    return b"exitcode=0x00000000" in guest.stdout + guest.stderr


WHEEL_TOOLS = (ROOT / "python/requirements-build.txt").read_text().splitlines()
TARGETS = ("aarch64-apple-darwin", "aarch64-unknown-linux-gnu", "x86_64-pc-windows-msvc")
TOOLS: dict[str, Callable[[], list[Path] | None]] = {
    "linux": linux,
    "root": lambda: require(os.geteuid() == 0, "this stage mounts file systems, or makes namespaces or users: run it as root"),
    "docker": docker,
    "ipv6": ipv6,
    "history": history,
    "kubernetes": kubernetes,
    "network-lab": network_lab,
    "lint": partial(pip, "lint", "ruff==0.17.7", "mypy==2.4.1"),
    "clients": partial(pip, "clients", "grpcio-tools", "grpcio-reflection", "grpcio-health-checking", "msgpack",
                       "confluent-kafka>=2.16", "paho-mqtt==2.2.0"),
    "wheels": partial(pip, "wheels", *WHEEL_TOOLS, "auditwheel==6.8.2", "cargo-zigbuild==0.24.1"),
    "openapi": partial(pip, "openapi", "schemathesis==4.32.5", "hypothesis==6.179.0", "jsonschema-rs==0.60.3", "requests==2.34.2",
                       "httpx==0.29.0"),
    "bench": partial(pip, "bench", "nats-py==2.17.0", "pyjwt[crypto]", "confluent-kafka>=2.16", "celery[redis]==5.7.0",
                     "channels_redis==4.3.0", "grpcio-tools"),
    "adapters": partial(pip, "adapters", "celery==5.7.0", "kombu==5.7.0", "channels==4.3.2", "msgpack"),
    "griffe": partial(pip, "griffe", "griffe==2.5.0"),
    "audit": partial(conda, "audit", "cargo-deny=0.19.0", "actionlint=1.7.12", "shellcheck=0.11.0"),
    "advisories": advisories,
    "mdbook": partial(conda, "mdbook", "mdbook=0.5.2"),
    "helm": lambda: conda("helm4", "kubernetes-helm=4") + conda("helm3", "kubernetes-helm=3"),
    # The oldest Rust that broky supports.
    "cross": partial(conda, "cross", *(f"{name}={RUST_MIN}.0" for name in ("rust", *(f"rust-std-{it}" for it in TARGETS)))),
    "arm64": partial(debian, qemu_aarch64="qemu-user", aarch64_linux_gnu_gcc="gcc-aarch64-linux-gnu libc6-dev-arm64-cross"),
    "user-mode-linux": user_mode_linux,
    "valgrind": partial(debian, valgrind="valgrind", ss="iproute2", cc="gcc"),
    "nginx": partial(debian, nginx="nginx"),
    "haproxy": partial(debian, haproxy="haproxy"),
    "browser": browser,
    "firefox": partial(need_browser, "firefox-esr", "firefox"),
    "jwt": partial(pip, "jwt", "pyjwt[crypto]"),
    "mosquitto": partial(debian, mosquitto_pub="mosquitto-clients", mosquitto_passwd="mosquitto"),
    "mqtt.js": partial(debian, mqtt="node-mqtt"),
    "paho": partial(pip, "paho", "paho-mqtt==2.2.0", "pyjwt"),
    "prometheus": prometheus,
    "nats": partial(debian, nats_server="nats-server"),
    "bench-peers": partial(debian, kcat="kcat", mosquitto="mosquitto"),
    "valkey": partial(conda, "valkey", "valkey-server=9"),
    "openssl": partial(debian, openssl="openssl"),
    "faketime": partial(debian, faketime="faketime"),
    "languages": partial(conda, "languages", "go-nocgo=1.26", "nodejs=26", "typescript=5.9"),
    "grpcurl": partial(conda, "grpcurl", "grpcurl=1.9"),
    "grpc-go": partial(debian, protoc_gen_go_grpc="protoc-gen-go-grpc protoc-gen-go golang-github-golang-protobuf-1-5-dev"
                       " golang-google-grpc-dev"),
    "grpc-java": partial(debian, grpc_java_plugin="protobuf-compiler-grpc-java-plugin protobuf-compiler default-jdk-headless libgrpc-java"
                         " libnetty-java libperfmark-java libprotobuf-java"),
    "nats-go": lambda: None if Path("/usr/share/gocode/src/github.com/nats-io/nats.go").is_dir() else apt("golang-github-nats-io-go-nats-dev"),
    "redigo": lambda: None if Path("/usr/share/gocode/src/github.com/gomodule/redigo").is_dir() else apt("golang-github-gomodule-redigo-dev"),
    "paho-go": lambda: (None if Path("/usr/share/gocode/src/github.com/eclipse/paho.mqtt.golang").is_dir()
                        else apt("golang-github-eclipse-paho.mqtt.golang-dev")),
    "node-redis": lambda: None if Path("/usr/share/nodejs/redis").is_dir() else apt("node-redis"),
    "jq": partial(debian, jq="jq"),
    "curl": partial(debian, curl="curl"),
}
