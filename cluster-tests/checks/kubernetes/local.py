"""A real Kubernetes of one node, with pods, Services, DNS, Secrets, volumes, `exec` and `port-forward`.

It has its own containerd, cgroups and namespaces, and no route out. The script `init` starts its programs with the files in
`config`. The kubelet runs in its user-namespace mode, so the cluster changes no setting of the kernel.

The namespaces have no names, so they end with `init`. Only the cgroups and the folder of the state need a removal.
"""

from __future__ import annotations

import os
import secrets
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from checks.kubernetes.images import write_images
from checks.nodes import unavailable, wait_for

HERE = Path(__file__).resolve().parent
CGROUPS = Path("/sys/fs/cgroup")
PROGRAMS = ("kube-apiserver", "kubelet", "kubectl", "etcd", "coredns", "containerd", "crun", "busybox", "iptables", "ip", "openssl")
START_SECONDS = 300
# With the default of 1,024 shares, the whole cluster counts as one process, and starves on a busy machine.
CGROUP_SETTINGS = {"cpu.shares": "4096", "memory.limit_in_bytes": "6G"}


def check_machine() -> None:
    if os.geteuid() != 0:
        unavailable("this check makes namespaces and cgroups", "run it as root")
    if not (CGROUPS / "memory").is_dir():
        unavailable("this Kubernetes needs cgroups of version 1", "use another machine")
    for name in PROGRAMS:
        program(name)


def program(name: str) -> str:
    return shutil.which(name) or unavailable(f"the program {name} is missing", "run .ci/run kubernetes")


@contextmanager
def kubernetes(binary: str, logs: Path) -> Iterator[list[str]]:
    """Starts Kubernetes with images of the binary. Yields the prefix of a command that runs in its network."""
    with ExitStack() as cleanup:
        state = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="broky-kubernetes-state-")))
        (state / "log").mkdir()
        cleanup.callback(shutil.copytree, state / "log", logs)
        shutil.copytree(HERE / "config", state, dirs_exist_ok=True)
        write_credentials(state)
        write_images(state / "images", binary, program("busybox"))
        cgroups = [cleanup.enter_context(cgroup_below(parent)) for parent in own_cgroups()]
        init = cleanup.enter_context(start_init(state, cgroups))
        cleanup.callback(init.kill)

        def is_ready() -> bool:
            assert init.poll() is None, f"Kubernetes has ended at its start: {logs / 'init'} has the reason"
            return (state / "ready").exists()

        wait_for("Kubernetes starts", is_ready, START_SECONDS)
        variables = [f"PATH={os.environ['PATH']}", f"HOME={state}", f"KUBECONFIG={state / 'kubeconfig'}"]
        yield ["nsenter", f"--net=/proc/{init.pid}/ns/net", "env", "--ignore-environment", *variables]


def write_credentials(state: Path) -> None:
    """One key serves the API server and signs the tokens of service accounts."""
    request = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2", "-subj", "/CN=api",
               "-addext", "subjectAltName=IP:10.200.0.1,IP:10.96.0.1", "-keyout", "api.key", "-out", "api.crt"]
    done = subprocess.run(request, cwd=state, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"openssl makes no certificate: {done.stderr}"
    token = secrets.token_hex(16)
    (state / "admin.token").write_text(token)
    (state / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")


def own_cgroups() -> list[Path]:
    """The cgroup of this process in each hierarchy of version 1. The cluster stays below these, so their limits apply."""
    lines = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    return [CGROUPS / controllers.removeprefix("name=") / path.lstrip("/") for _, controllers, path in lines if controllers]


@contextmanager
def cgroup_below(parent: Path) -> Iterator[Path]:
    cgroup = parent / f"broky-kubernetes-{os.getpid()}"
    cgroup.mkdir()
    try:
        inherited = {name: (parent / name).read_text() for name in ("cpuset.cpus", "cpuset.mems") if (parent / name).exists()}
        for name, value in {**CGROUP_SETTINGS, **inherited}.items():
            if (cgroup / name).exists():
                (cgroup / name).write_text(value)
        yield cgroup
    finally:
        wait_for(f"the processes in {cgroup} end", partial(try_removal, cgroup))


def try_removal(cgroup: Path) -> bool:
    """The kernel removes a cgroup only after its last process has ended."""
    try:
        for folder, _, _ in os.walk(cgroup, topdown=False):
            os.rmdir(folder)
    except OSError:
        return False
    return True


def start_init(state: Path, cgroups: list[Path]) -> subprocess.Popen[bytes]:
    def enter_cgroups() -> None:
        for cgroup in cgroups:
            (cgroup / "cgroup.procs").write_text(str(os.getpid()))

    namespaces = ["--pid", "--mount", "--net", "--uts", "--ipc", "--cgroup"]
    plugins = Path(program("kubelet")).parents[1] / "lib/cni"
    command = ["unshare", *namespaces, "--fork", "--kill-child", "--mount-proc", str(HERE / "init"), str(state), str(plugins)]
    with (state / "log/init").open("wb") as log:
        return subprocess.Popen(command, env={"PATH": os.environ["PATH"]}, stdin=subprocess.PIPE, stdout=log, stderr=log,
                                preexec_fn=enter_cgroups)  # noqa: PLW1509 - no other thread runs yet
