"""Installs the Helm chart on a real Kubernetes, and restarts and scales its nodes under load.

    scripts/check kubernetes [--binary target/release/broky] [--helm FILE] [--setup NAME] [--step NAME] [--keep]

No push may fail, and a subscriber must get every message once and in order, without a gap notice. At the end, a new subscriber must
find all messages. The step `outage` then deletes all pods at once, and proves that this check notices a loss. The setup `saving`
scales to zero and back, and must keep all data.

The clients run in a pod, and know only the name of the Service. For each step, the script prints its duration and the longest
delay of a message. The clients' pipes add about 0.2 s to that delay.

The script starts a Kubernetes of one node (local.py), and always stops it. That needs root, cgroups of version 1, and the programs
that `.ci/run kubernetes` installs. After a failure, the script keeps the output of Kubernetes, pods and clients, and names the folder.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import secrets
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from checks.kept import CREATE_GROUP, Kept
from checks.kubernetes.local import check_machine, kubernetes, program
from checks.script import ROOT, new_parser
from checks.traffic import LINES_PER_TICK, TICK_SECONDS, Client, Producer, Reader

CHART = ROOT / "packaging/helm/broky"
IMAGE = "image.repository=localhost/broky,image.tag=t"
NODES = "app.kubernetes.io/component=node"
WAIT_SECONDS = 150
FAILED_PUSH = re.compile(r"^broky: messages? \d.*", re.MULTILINE)  # in the notices of `broky push`, which then continues
VOLUMES = 5  # the most pods of a step
# The steps of each setup. `plain` has no volumes. `secure` has TLS, an access file, volumes and four workers.
# It also listens on [::], and runs as another user than the image's, as on OpenShift. `saving` has the default values.
# With volumes, the nodes save at a stop by default.
SETUPS = {
    "plain": ("hosts", "delete", "force", "rollout", "cpu", "scale", "rollback", "kubectl-scale", "set", "status", "outage", "majority"),
    "secure": ("delete", "rollout", "scale", "rollback", "set", "status", "repair", "majority"),
    "saving": ("stop",),
}


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--helm", type=os.path.abspath, metavar="FILE", help="another Helm than the one on PATH")
    parser.add_argument("--setup", action="append", choices=SETUPS, help="only this setup; may be repeated")
    parser.add_argument("--step", action="append", choices=STEPS, help="only this step after the installation; may be repeated")
    parser.add_argument("--keep", action="store_true", help="keep the output of pods and clients also after a success")
    options = parser.parse_args()
    check_machine()
    helm = options.helm or program("helm")
    folder, begun = Path(tempfile.mkdtemp(prefix="broky-kubernetes-")), time.monotonic()
    try:
        with kubernetes(options.binary, folder / "kubernetes") as run:
            for setup in options.setup or SETUPS:
                steps = [step for step in SETUPS[setup] if step in (options.step or STEPS)]
                check_setup(Release(run, setup, folder / setup, os.path.abspath(options.binary), helm), steps)
    except AssertionError as error:
        sys.exit(f"kubernetes: {error}\nthe output of pods and clients is in {folder}")
    except (KeyboardInterrupt, SystemExit):
        shutil.rmtree(folder)
        raise
    if options.keep:
        print(f"the output of pods and clients is in {folder}")
    else:
        shutil.rmtree(folder)
    print(f"passed in {time.monotonic() - begun:.0f} s")


def check_setup(release: Release, steps: list[str]) -> None:
    try:
        release.install()
        for step in steps:
            STEPS[step](release)
        release.finish_load()
        release.helm("uninstall", "broky")
    except AssertionError:
        release.save_state()
        raise
    finally:
        for process in release.processes:
            process.kill()
            process.wait()


class Load:
    """A producer and a subscriber."""

    def __init__(self, release: Release, prefix: str) -> None:
        self.release, self.prefix = release, prefix
        self.reader = self.subscribe("reader")
        self.producer = Producer(release.client(f"{prefix}-producer", "push", "--keyed"), prefix)
        self.producer.thread.start()
        self.waiting_max = 0  # the most messages that were pushed and not yet read

    def subscribe(self, name: str) -> Reader:
        arguments = ["sub", f"{self.prefix}.*", "--from", "earliest", "--format", r"%k %p\n"]
        return Reader(self.release.client(f"{self.prefix}-{name}", *arguments))

    def check(self) -> None:
        """Fails when a push has failed, or when the subscriber got a gap or a wrong message."""
        failed = FAILED_PUSH.search(self.producer.client.err.read_text())
        assert not failed, f"a push has failed: {failed[0]}"
        for client in (self.producer.client, self.reader.client):
            client.check()
            assert client.process.poll() is None, f"{client.name} has ended"
        self.waiting_max = max(self.waiting_max, sum(self.reader.missing(self.producer.counts()).values()))

    def catch_up(self) -> float:
        """Waits for the messages that were pushed so far. Returns the longest delay since the last call, in seconds."""
        pushed = self.producer.counts()
        self.release.wait("the subscriber gets all messages", lambda: not self.reader.missing(pushed))
        waiting, self.waiting_max = self.waiting_max, 0
        return waiting / LINES_PER_TICK * TICK_SECONDS


class Release:
    """The chart in a namespace of its own, and a pod for clients."""

    def __init__(self, run: list[str], setup: str, folder: Path, binary: str, helm: str) -> None:
        self.runner, self.namespace, self.folder, self.binary = run, setup, folder, binary
        self.helm_program = helm
        self.is_secure = setup == "secure"
        self.load: Load | None = None
        self.processes: list[subprocess.Popen[bytes]] = []
        self.followed: set[str] = set()  # pods whose log goes to a file
        folder.mkdir()

    def install(self) -> None:
        self.kubectl("create", "namespace", self.namespace)
        self.kubectl("label", "namespace", self.namespace, "pod-security.kubernetes.io/enforce=restricted")
        self.kubectl("wait", "--for=create", "serviceaccount/default", f"--timeout={WAIT_SECONDS}s")
        values = IMAGE
        if self.namespace != "plain":
            self.create(*(volume(self.folder / f"{self.namespace}-volume-{n}") for n in range(VOLUMES)))
        else:
            values += ",volume.enabled=false"
        if self.is_secure:
            self.create_secrets()
            values += ",tls.secret=tls,access.secret=access,volume.enabled=true,env.BROKY_WORKERS=4"
            values += ",ipv6=true,openshift=true,podSecurityContext.runAsUser=54321,podSecurityContext.fsGroup=54321"
            values += ",podLabels.team=shop,commonLabels.stage=test"
        self.create(client_pod(self.is_secure))
        with self.timed("install"):
            self.helm("install", "broky", str(CHART), "--set", values, "--wait")
            self.wait_ready(3)
        self.kubectl("wait", "--for=condition=Ready", "pod/client", f"--timeout={WAIT_SECONDS}s")
        self.start_load("first")

    def create_secrets(self) -> None:
        """The certificate is as cert-manager's default: RSA, no subject, and no extended key usage."""
        nodes, service = f"broky-nodes.{self.namespace}.svc.cluster.local", f"broky.{self.namespace}.svc.cluster.local"
        names = ",".join(f"DNS:{name}" for name in (service, "broky", f"*.{nodes}", "localhost"))
        request = ["openssl", "req", "-x509", "-config", "/dev/null", "-newkey", "rsa:2048", "-nodes", "-days", "90"]
        self.run(*request, "-subj", "/CN=test CA", "-keyout", "ca.key", "-out", "ca.crt",
                 "-addext", "basicConstraints=critical,CA:TRUE", "-addext", "keyUsage=critical,keyCertSign")
        self.run(*request, "-subj", "/", "-keyout", "tls.key", "-out", "tls.crt", "-CA", "ca.crt", "-CAkey", "ca.key",
                 "-addext", "basicConstraints=critical,CA:FALSE", "-addext", "keyUsage=critical,digitalSignature,keyEncipherment",
                 "-addext", f"subjectAltName=critical,{names},IP:127.0.0.1")
        access = ""
        for user, rights in (("app", 'push = ["*"]\nsubscribe = ["*"]'), ("ops", "admin = true")):
            token = secrets.token_hex(32)
            (self.folder / f"{user}.token").write_text(token)
            access += f'[users.{user}]\ntoken = "sha256:{hashlib.sha256(token.encode()).hexdigest()}"\n{rights}\n'
        (self.folder / "access.toml").write_text(access)
        files = {"tls": ("tls.crt", "tls.key", "ca.crt"), "access": ("access.toml",), "app": ("ca.crt", "app.token")}
        for secret, names_of_files in files.items():
            self.kubectl("create", "secret", "generic", secret, *(f"--from-file={name}" for name in names_of_files))

    def start_load(self, prefix: str) -> None:
        self.load = load = Load(self, prefix)
        self.wait("the first messages arrive", lambda: load.reader.counts)
        load.catch_up()

    def finish_load(self) -> None:
        """Checks that every push has succeeded, and that the cluster still has every message."""
        load, self.load = self.load, None
        if load is None:
            return
        load.producer.finish()
        for reader in (load.reader, load.subscribe("late-reader")):
            reader.wait_for(load.producer.counts())
            assert reader.counts == +load.producer.counts(), f"{reader.client.name} got messages that were not pushed"
        print(f"{self.namespace}: all {load.producer.lines} messages were acknowledged, delivered in order, and kept", flush=True)

    @contextmanager
    def timed(self, what: str) -> Iterator[None]:
        """Prints the duration of an action, and the longest delay that it caused."""
        begun = time.monotonic()
        yield
        line = f"{self.namespace}: {what:<52}{time.monotonic() - begun:5.1f} s"
        print(f"{line}, longest delay {self.load.catch_up():4.1f} s" if self.load else line, flush=True)

    def wait(self, what: str, condition: Callable[[], Any], pause_seconds: float = 0.05) -> None:
        """Waits for the condition, and checks the load meanwhile."""
        deadline, next_try = time.monotonic() + WAIT_SECONDS, 0.0
        while True:
            if self.load:
                self.load.check()
            if time.monotonic() >= next_try:
                if condition():
                    return
                next_try = time.monotonic() + pause_seconds
            assert time.monotonic() < deadline, f"{what}: not within {WAIT_SECONDS} s"
            time.sleep(0.05)

    def wait_ready(self, count: int, replaced: Iterable[str] = ()) -> None:
        """Waits until exactly `count` pods exist and are ready. None of them may have an id in `replaced`."""
        gone = set(replaced)

        def are_ready() -> bool:
            pods = self.pods()
            return len(pods) == count and all(is_ready(pod) and pod["metadata"]["uid"] not in gone for pod in pods)

        self.wait(f"{count} pods are ready", are_ready, 0.5)

    def pods(self) -> list[Any]:
        """The pods of the nodes. Fails when a node has ended by itself."""
        pods: list[Any] = json.loads(self.kubectl("get", "pods", "--selector", NODES, "--output", "json"))["items"]
        for pod in pods:
            name, uid = pod["metadata"]["name"], pod["metadata"]["uid"]
            for container in pod["status"].get("containerStatuses", []):
                assert not container["restartCount"], f"{name} has restarted: {container['lastState']}"
                if "running" in container["state"] and uid not in self.followed:
                    self.followed.add(uid)
                    self.start(f"{len(self.followed):02}-{name}.log", *self.command("kubectl", "logs", "--follow", name))
        return pods

    def ids(self) -> dict[str, str]:
        """The unique id of each pod, by name."""
        return {pod["metadata"]["name"]: pod["metadata"]["uid"] for pod in self.pods()}

    def cluster(self) -> Any:
        """The cluster, as the first node sees it."""
        return json.loads(self.inside("status", "--json"))["cluster"]

    def expect_nodes(self, count: int) -> None:
        """Waits until the cluster knows exactly the first `count` pods, and all of them live."""
        expected = {f"broky-{n}": "alive" for n in range(count)}
        self.wait(f"the cluster has exactly {count} living nodes",
                  lambda: {node["name"]: node["liveness"] for node in self.cluster()["nodes"]} == expected, 1)

    def upgrade(self, values: str, *flags: str) -> None:
        self.helm("upgrade", "broky", str(CHART), "--reuse-values", "--set", values, *flags)

    def flags_after_kubectl_scale(self) -> list[str]:
        """`kubectl scale` becomes an owner of the number of pods. Helm 4 changes a field of another owner only by force.

        For a release that Helm 3 installed, Helm 4 rejects `--force-conflicts` alone.
        """
        return [] if self.helm("version", "--short").startswith("v3.") else ["--server-side=true", "--force-conflicts"]

    def inside(self, *arguments: str) -> str:
        """Runs `broky` in the pod of the first node."""
        return self.kubectl("exec", "broky-0", "--", "/broky", *arguments)

    def client(self, name: str, *arguments: str) -> Client:
        """Starts `broky` in the clients' pod."""
        client = Client(name, self.command("kubectl", "exec", "--stdin", "client", "--", "/broky", *arguments), self.folder)
        self.processes.append(client.process)
        return client

    def create(self, *objects: Any) -> None:
        (self.folder / "objects.json").write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))
        self.kubectl("create", "--filename", "objects.json")

    def kubectl(self, *arguments: str) -> str:
        return self.run(*self.command("kubectl", *arguments))

    def helm(self, *arguments: str) -> str:
        return self.run(*self.command(self.helm_program, *arguments))

    def command(self, program: str, *arguments: str) -> list[str]:
        return [*self.runner, program, "--namespace", self.namespace, *arguments]

    def run(self, *command: str) -> str:
        """Runs a command that must succeed, and returns its stdout."""
        with tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as err:
            process = subprocess.Popen(command, cwd=self.folder, stdin=subprocess.DEVNULL, stdout=out, stderr=err)
            self.processes.append(process)
            self.wait(" ".join(command), lambda: process.poll() is not None)
            out.seek(0)
            err.seek(0)
            assert not process.returncode, f"{' '.join(command)}: exit code {process.returncode}: {err.read()}"
            return out.read()

    def start(self, file: str, *command: str) -> subprocess.Popen[bytes]:
        """Starts a command whose output goes to this file."""
        with (self.folder / file).open("wb") as out:
            self.processes.append(subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=out, stderr=out))
        return self.processes[-1]

    def save_state(self) -> None:
        hooks = ("logs", "--selector", "job-name", "--prefix", "--tail", "100")
        status = ("exec", "broky-0", "--", "/broky", "status")
        for file, arguments in (("pods.txt", ("describe", "pods")), ("hooks.log", hooks), ("status.txt", status)):
            self.start(file, "timeout", "20", *self.command("kubectl", *arguments)).wait()


def is_ready(pod: Any) -> bool:
    conditions = {condition["type"]: condition["status"] for condition in pod["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


def client_pod(is_secure: bool) -> Any:
    variables = {"BROKY_SERVER": "broky:7400"}
    if is_secure:
        variables |= {"BROKY_TLS_CA": "/app/ca.crt", "BROKY_TOKEN_FILE": "/app/app.token"}
    container = {
        "name": "client", "image": "localhost/tools:t", "command": ["sleep", "3600"],
        "env": [{"name": name, "value": value} for name, value in variables.items()],
        "volumeMounts": [{"name": "app", "mountPath": "/app"}],
        "resources": {"requests": {"cpu": "100m"}},
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}, "runAsNonRoot": True,
                            "seccompProfile": {"type": "RuntimeDefault"}},
    }
    spec = {"containers": [container], "volumes": [{"name": "app", "secret": {"secretName": "app", "optional": True}}]}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "client"}, "spec": spec}


def volume(path: Path) -> Any:
    """An empty volume that belongs to root, as a provisioner would make it."""
    path.mkdir()
    host = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
    spec = {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "local": {"path": str(path)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [host]}}}
    return {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": path.name}, "spec": spec}


def delete_pod(release: Release, name: str = "broky-1", *flags: str) -> None:
    old = release.ids()[name]
    with release.timed(" ".join(["delete a pod", *flags])):
        release.kubectl("delete", "pod", name, "--wait=false", *flags)
        release.wait_ready(3, [old])


def force_deletion(release: Release) -> None:
    """The new pod can start while the old process still runs."""
    delete_pod(release, "broky-0", "--force", "--grace-period=0")


def roll_out(release: Release) -> None:
    old = release.ids().values()
    with release.timed("roll out"):
        release.kubectl("rollout", "restart", "statefulset/broky")
        release.wait_ready(3, old)


def change_cpu_limit(release: Release) -> None:
    old = release.ids().values()
    with release.timed("change the CPU limit"):
        release.upgrade("resources.limits.cpu=1")
        release.wait_ready(3, old)


@contextmanager
def scaling(release: Release, what: str, count: int) -> Iterator[None]:
    """Checks that an action leaves `count` nodes, and restarts no pod."""
    before = release.ids()
    with release.timed(what):
        yield
        release.wait_ready(count)
    release.expect_nodes(count)
    configured = release.kubectl("get", "configmap/broky", "--output", "jsonpath={.data.nodes}")
    assert configured == str(count), f"after {what}, the ConfigMap has {configured} nodes"
    restarted = [name for name, uid in release.ids().items() if before.get(name, uid) != uid]
    assert not restarted, f"{what} has restarted {restarted}"


def grow(release: Release, what: str = "scale from 3 to 5") -> None:
    with scaling(release, what, 5):
        release.upgrade("nodes=5")
    release.wait("the new nodes hold copies", lambda: all(node["copies"] for node in release.cluster()["nodes"]), 1)


def scale(release: Release) -> None:
    grow(release)
    with scaling(release, "scale from 5 to 3", 3):
        release.upgrade("nodes=3")


def roll_back(release: Release) -> None:
    """After `scale`, the new pods also have the names of forgotten nodes."""
    grow(release, "scale from 3 to 5 again")
    with scaling(release, "roll back from 5 to 3", 3):
        release.helm("rollback", "broky")


def recover_from_kubectl_scale(release: Release) -> None:
    """`kubectl scale` runs no hook, so the removed node stays in the cluster until the next `helm upgrade`."""
    flags = release.flags_after_kubectl_scale()
    with scaling(release, "scale from 3 to 4", 4):
        release.upgrade("nodes=4")
    with scaling(release, "kubectl scale from 4 to 3, then helm upgrade", 3):
        release.kubectl("scale", "statefulset/broky", "--replicas", "3")
        release.wait_ready(3)
        release.upgrade("nodes=3", *flags)
    # kubectl remains an owner until Helm changes the number.
    with scaling(release, "scale from 3 to 4 after kubectl scale", 4):
        release.upgrade("nodes=4", *flags)
    with scaling(release, "scale from 4 to 3 without force", 3):
        release.upgrade("nodes=3")


def recover_from_lost_majority(release: Release) -> None:
    """`kubectl scale` removes half of the nodes. Pushes fail meanwhile, so this step has no load."""
    release.finish_load()
    with scaling(release, "scale from 3 to 4", 4):
        release.upgrade("nodes=4")
    release.kubectl("scale", "statefulset/broky", "--replicas", "2")
    release.wait("two pods remain", lambda: len(release.pods()) == 2, 0.5)
    with scaling(release, "kubectl scale from 2 back to 4", 4):
        release.kubectl("scale", "statefulset/broky", "--replicas", "4")
    with scaling(release, "scale from 4 to 3 after kubectl scale", 3):
        release.upgrade("nodes=3", *release.flags_after_kubectl_scale())


def request_by_each_name(release: Release) -> None:
    """The client port and the admin port accept each name that leads to them, and reject other names."""
    def status(url: str, flags: str = "") -> str:
        # The admin port checks the host of a GET only for browsers, which send Accept-Language.
        command = f"wget -S -O /dev/null --header 'Accept-Language: en' {flags} '{url}' 2>&1 || true"
        said = release.kubectl("exec", "client", "--", "sh", "-c", command)
        found = re.search(r"HTTP/1.1 (\d+)", said)
        return found[1] if found else said

    suffixes = ["", *(f".{release.namespace}{rest}" for rest in ("", ".svc", ".svc.cluster.local"))]
    hosts = [name + suffix for name in ("broky", "broky-nodes", "broky-0.broky-nodes") for suffix in suffixes]
    # DNS can still cache these names as missing.
    release.wait("all names resolve", lambda: all(status(f"http://{host}:7402/healthz").isdigit() for host in hosts), 1)
    with release.timed("HTTP requests by each name"):
        for target in ("7400/v1/values?pattern=none", "7402/healthz"):
            assert status(f"http://broky:{target}", "--header 'Host: other.example'") == "403", f"{target} accepts any host"
            failed = {host: code for host in hosts if (code := status(f"http://{host}:{target}")) != "200"}
            assert not failed, f"{target} answers {failed}"


def set_replicas(release: Release) -> None:
    for replicas in (2, 3):
        with release.timed(f"broky set --replicas {replicas} in a pod"):
            release.inside("set", "--replicas", str(replicas), "--min-isr", "2")
            wait_for_copies(release, replicas * 1024)


def wait_for_copies(release: Release, count: int) -> None:
    release.wait(f"the cluster has {count} copies", lambda: sum(node["copies"] for node in release.cluster()["nodes"]) == count, 1)
    release.wait_ready(3)


def status_through_port_forward(release: Release) -> None:
    with release.timed("broky status through port-forward"):
        forward = release.start("forward.log", *release.command("kubectl", "port-forward", "service/broky", "7402"))
        release.wait("the port is forwarded", lambda: "Forwarding" in (release.folder / "forward.log").read_text())
        identity = ["--tls-ca", "ca.crt", "--token-file", "ops.token"] if release.is_secure else []
        said = release.run(*release.runner, release.binary, "status", *identity)
        forward.terminate()
    assert all(f"broky-{n}" in said for n in range(3)) and "not answer" not in said, f"broky status says:\n{said}"


def lose_all_pods(release: Release) -> None:
    """Proves that the check can fail, and that the pods form a new cluster."""
    release.finish_load()
    release.start_load("second")
    load, release.load, old = release.load, None, release.ids().values()
    assert load
    with release.timed("delete all pods at once"):
        # A node that stops slowly would give its copies to the new pods. So no pod may start until all old ones have ended.
        release.kubectl("cordon", "node1")
        release.kubectl("delete", "pods", "--selector", NODES, "--wait=false")
        release.wait("all old pods end", lambda: set(old).isdisjoint(release.ids().values()), 0.5)
        release.kubectl("uncordon", "node1")
        release.wait_ready(3, old)

    def is_noticed() -> bool:
        try:
            load.check()
        except AssertionError as error:
            print(f"{release.namespace}: the check notices the loss: {str(error).partition(': ')[0]}", flush=True)
            return True
        return False

    release.wait("the check notices the loss", is_noticed)
    load.producer.is_stopped.set()
    release.start_load("third")


def repair(release: Release) -> None:
    """No hook may block an upgrade while no node answers. Here, no pod can start because its Secret does not exist."""
    release.finish_load()
    release.upgrade("access.secret=missing")
    old = release.ids().values()
    release.kubectl("delete", "pods", "--selector", NODES, "--wait=false")
    release.wait("all pods are new", lambda: len(set(release.ids().values()) - set(old)) == 3, 0.5)
    old = release.ids().values()
    with release.timed("repair a cluster without a running pod"):
        release.upgrade("access.secret=access")
        release.kubectl("delete", "pods", "--selector", NODES, "--wait=false")
        release.wait_ready(3, old)
    release.expect_nodes(3)


def stop_and_start(release: Release) -> None:
    """The steps of docs/kubernetes.md keep the volumes and all data."""
    def claims() -> str:
        return release.kubectl("get", "pvc", "--output", "jsonpath={.items[*].metadata.uid}")

    release.finish_load()
    release.inside(*CREATE_GROUP)
    kept = Kept(release.client)
    before = claims()
    with release.timed("scale to zero"):
        release.kubectl("rollout", "status", "statefulset/broky")
        release.kubectl("scale", "statefulset/broky", "--replicas", "0")
        release.wait("all pods end", lambda: not release.pods(), 0.5)
    with release.timed("scale from zero to 3"):
        release.kubectl("scale", "statefulset/broky", "--replicas", "3")
        release.wait_ready(3)
    assert claims() == before, "scaling to zero has deleted volumes"
    release.expect_nodes(3)
    print(f"{release.namespace}: all {kept.check()} are back", flush=True)


STEPS: dict[str, Callable[[Release], None]] = {
    "delete": delete_pod,
    "force": force_deletion,
    "rollout": roll_out,
    "cpu": change_cpu_limit,
    "scale": scale,
    "rollback": roll_back,
    "kubectl-scale": recover_from_kubectl_scale,
    "majority": recover_from_lost_majority,
    "hosts": request_by_each_name,
    "set": set_replicas,
    "status": status_through_port_forward,
    "outage": lose_all_pods,
    "repair": repair,
    "stop": stop_and_start,
}
