"""The image and docker-compose.yml, tried: three containers, one of them killed under load, nothing lost. Then the same
three containers with TLS, from docker-compose.tls.yml. Then new containers with the default settings, which keep all data
when a changed variable or `down` replaces them. Then five containers with users, whose certificates are renewed.

    scripts/check compose [--binary target/static/dev/broky] [--part failover|saving|users]

Without --binary it has scripts/build-static --dev make one: a binary that is quickly built, for speed does not matter here.
Uses a project name, image and host ports of its own, and removes all it made, however it ends. Needs Python's standard
library, a Docker engine and docker-compose, but no registry: the image has nothing in it but broky. Without an
engine, it exits with 69.
"""

from __future__ import annotations

import json
import os
import re
import ssl
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

from checks.kept import CREATE_GROUP, Kept
from checks.mqtt.wire import leave_session
from checks.nodes import OWN_PORTS, get, wait_for, wait_for_value
from checks.script import ROOT, need_binary, plain_parser, unavailable
from checks.traffic import Client, expect_once_and_in_order

if TYPE_CHECKING:
    from typing import Self

NAMES = ["n1", "n2", "n3"]
KEYS = 6
LINES_PER_KEY = 15000
LINES_PER_SECOND = 1500
PUSHED = Counter({f"check.{number}": LINES_PER_KEY for number in range(KEYS)})
# A third of the readers of many addresses is at any one node, so that one is at the victim long before so many.
READERS_MAX = 30
# An unoptimized node on a busy machine.
PATIENCE_SECONDS = 120
SAVED = "the node has saved"  # in the log of a stopping node


def wait(what: str, condition: Callable[[], object]) -> float:
    return wait_for(what, condition, PATIENCE_SECONDS, pause=0.1)


def succeeds(*command: str) -> bool:
    try:
        return subprocess.run(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, check=False).returncode == 0
    except FileNotFoundError:
        return False


class Cluster:
    """Three containers of docker-compose.yml, in a project of their own."""

    def __init__(self, compose: Sequence[str], binary: Path) -> None:
        self.compose_command, self.binary = compose, binary
        self.files = [ROOT / "docker-compose.yml"]
        ports = [OWN_PORTS.claim() for _ in range(2 * len(NAMES))]
        self.clients, self.admins = dict(zip(NAMES, ports)), dict(zip(NAMES, ports[len(NAMES):]))
        self.project = f"broky-check-{os.getpid()}-{os.urandom(3).hex()}"
        # An empty variable selects the default of docker-compose.yml, whatever the file .env says.
        self.environment = {**os.environ, "COMPOSE_PROJECT_NAME": self.project, "BROKY_IMAGE": self.project,
                            "BROKY_TARGET": "prebuilt", "BROKY_BINARY": str(binary.relative_to(ROOT)),
                            "BROKY_MEMORY": "64MiB", "BROKY_SAVE_ON_STOP": "", "N1_MQTT": str(OWN_PORTS.claim())}
        for name in NAMES:
            self.environment[f"{name.upper()}_PORT"] = str(self.clients[name])
            self.environment[f"{name.upper()}_ADMIN"] = str(self.admins[name])

    def compose(self, *args: str) -> str:
        files = [part for file in self.files for part in ("--file", str(file))]
        command = [*self.compose_command, "--project-directory", str(ROOT), *files, *args]
        done = subprocess.run(command, env=self.environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"docker-compose {' '.join(args)}: {done.stdout[-2000:]}{done.stderr[-2000:]}"
        return done.stdout

    def container(self, name: str) -> str:
        return self.compose("ps", "--quiet", name).strip()

    def inspect(self, name: str, what: str) -> str:
        command = ["docker", "inspect", "--format", what, self.container(name)]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()

    def addresses(self, names: Sequence[str] = NAMES) -> str:
        return ",".join(f"localhost:{self.clients[name]}" for name in names)

    def get(self, name: str, path: str) -> str | None:
        return get(f"127.0.0.1:{self.admins[name]}", path)

    def status(self, name: str) -> dict[str, Any] | None:
        answer = self.get(name, "/status")
        cluster: dict[str, Any] | None = json.loads(answer)["cluster"] if answer else None
        return cluster

    def outlook(self, name: str) -> dict[str, Any]:
        """The node's judgement of the cluster. Empty when the node does not answer."""
        outlook: dict[str, Any] = json.loads(self.get(name, "/status") or "{}").get("outlook") or {}
        return outlook

    def raft_leader(self) -> str:
        return str(wait_for_value("a raft leader", lambda: (self.status("n1") or {"raft": {}})["raft"].get("leader"), PATIENCE_SECONDS))

    def subscriptions(self, *names: str) -> float:
        metrics = "".join(self.get(name, "/metrics") or "" for name in names)
        return sum(float(count) for count in re.findall(r"^broky_delivery_subscriptions (\S+)$", metrics, re.MULTILINE))

    def is_whole(self) -> bool:
        """Whether Docker finds every container healthy, and every node every copy in sync."""
        for name in NAMES:
            cluster = self.status(name)
            if not cluster or cluster["waiting_for"] or cluster["under_replicated"]:
                return False
            if len(cluster["nodes"]) != len(NAMES):
                return False
        return self.is_healthy()

    def is_healthy(self) -> bool:
        return all(self.inspect(name, "{{.State.Health.Status}}") == "healthy" for name in NAMES)

    def wait_until_whole(self) -> float:
        return wait("three healthy containers with every copy in sync", self.is_whole)

    def run(self, *args: str, **options: Any) -> subprocess.Popen[str]:
        return subprocess.Popen([self.binary, *args], stderr=subprocess.PIPE, text=True, **options)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        try:
            if failure is AssertionError:
                print(self.compose("logs", "--no-color", "--tail", "400"), file=sys.stderr)
        finally:
            self.compose("down", "--volumes", "--remove-orphans", "--timeout", "5", "--rmi", "all")


Processes = list["subprocess.Popen[str]"]


class Reader:
    """A `broky sub` that ends after so many messages."""

    def __init__(self, cluster: Cluster, processes: Processes, folder: str, count: int, *args: str) -> None:
        self.lines = tempfile.TemporaryFile(dir=folder)  # noqa: SIM115 - it lives as long as the reader
        self.process = cluster.run("sub", "check.*", "--count", str(count), *args, stdout=self.lines)
        processes.append(self.process)

    def check(self, name: str) -> None:
        """Waits for the end of the reader, which must have all lines once and in order."""
        try:
            _, words = self.process.communicate(timeout=PATIENCE_SECONDS)
        except subprocess.TimeoutExpired:
            self.lines.seek(0)
            raise AssertionError(f"a reader has {self.lines.read().count(10)} lines and waits for more") from None
        assert self.process.returncode == 0, f"a reader ended with {self.process.returncode}: {words}"
        self.lines.seek(0)
        messages = ((key, number) for key, number in map(str.split, self.lines.read().decode().splitlines()))
        expect_once_and_in_order(name, messages, PUSHED)


def try_every_port(cluster: Cluster) -> None:
    """One address is enough, whichever it is: the names that clients are told need not mean anything here."""
    text = "".join(f"{number}\n" for number in range(100))
    for name in NAMES:
        key, server = f"port.{name}", ["--server", cluster.addresses([name])]
        pusher = cluster.run("push", key, *server, stdin=subprocess.PIPE)
        _, words = pusher.communicate(text, timeout=PATIENCE_SECONDS)
        assert pusher.returncode == 0, f"push through {name}: {words}"
        reader = cluster.run("sub", key, "--from", "earliest", "--count", "100", *server, stdout=subprocess.PIPE)
        assert reader.communicate(timeout=PATIENCE_SECONDS)[0] == text, f"read through {name}"


def start_readers(cluster: Cluster, folder: str, processes: Processes, victim: str, survivor: str,
                  total: int) -> list[Reader]:
    """One that knows a single node that lives on, and as many that know all as it takes until one is at the victim."""
    readers = [Reader(cluster, processes, folder, total, "--server", cluster.addresses([survivor]))]
    wait("a subscription", lambda: cluster.subscriptions(survivor))
    while not cluster.subscriptions(victim):
        assert len(readers) < READERS_MAX, f"none of {READERS_MAX} readers of all addresses is at {victim}"
        before = cluster.subscriptions(*NAMES)
        readers.append(Reader(cluster, processes, folder, total, "--server", cluster.addresses()))
        wait("another subscription", lambda: cluster.subscriptions(*NAMES) > before)  # noqa: B023
    return readers


def start_pushers(cluster: Cluster, folder: str, processes: Processes, survivor: str) -> Processes:
    """One for each key. Half of them know all nodes, half a single one that lives on."""
    pushers: Processes = []
    for at, key in enumerate(PUSHED):
        source: IO[bytes] = tempfile.TemporaryFile(dir=folder)  # noqa: SIM115 - the pusher reads it
        source.write("".join(f"{key} {number}\n" for number in range(LINES_PER_KEY)).encode())
        source.seek(0)
        server = ["--server", cluster.addresses(NAMES if at % 2 else [survivor])]
        pushers.append(cluster.run("push", key, "--rate", str(LINES_PER_SECOND), *server, stdin=source))
    processes.extend(pushers)
    return pushers


def kill_one(cluster: Cluster, folder: str, processes: Processes) -> tuple[str, str]:
    """Kills the raft leader's container while pushes go on. Returns which one it was, and what happened."""
    total = KEYS * LINES_PER_KEY
    victim = cluster.raft_leader()
    survivor, another = [name for name in NAMES if name != victim]
    container = cluster.container(victim)
    readers = start_readers(cluster, folder, processes, victim, survivor, total)
    pushers = start_pushers(cluster, folder, processes, another)
    # On a busy machine a kill takes its time. Two thirds of the pushes are left for it.
    time.sleep(LINES_PER_KEY / LINES_PER_SECOND / 3)
    subprocess.run(["docker", "kill", "--signal", "KILL", container], check=True, stdout=subprocess.DEVNULL)
    codes = [pusher.poll() for pusher in pushers]
    assert codes == [None] * KEYS, f"pushes had ended before the kill was over: {codes}"
    for pusher in pushers:
        _, words = pusher.communicate(timeout=PATIENCE_SECONDS)
        assert pusher.returncode == 0, f"a push ended with {pusher.returncode}: {words[:1000]} .. {words[-300:]}"
    for reader in readers:
        reader.check("a reader from before the kill")
    late = Reader(cluster, processes, folder, total, "--from", "earliest", "--server", cluster.addresses([survivor]))
    late.check("a reader from after the kill")
    return victim, (f"{victim} killed under {KEYS} pushes: {total} lines committed, and read once and in order by "
                    f"{len(readers)} readers from before and one from after")


def bring_back(cluster: Cluster, folder: str, processes: Processes, victim: str) -> str:
    """Starts the killed container again and reads everything through it."""
    cluster.compose("start", victim)
    seconds = cluster.wait_until_whole()
    server = ["--server", cluster.addresses([victim])]
    again = Reader(cluster, processes, folder, KEYS * LINES_PER_KEY, "--from", "earliest", *server)
    again.check("the container that came back")
    return f"{victim} came back: all healthy and in sync after {seconds:.1f} s, everything read through it"


def stop(cluster: Cluster) -> str:
    started = time.monotonic()
    cluster.compose("stop", "--timeout", "30")
    seconds = time.monotonic() - started
    codes = [cluster.inspect(name, "{{.State.ExitCode}}") for name in NAMES]
    assert codes == ["0"] * len(NAMES), f"exit codes after SIGTERM: {codes}"
    assert SAVED not in cluster.compose("logs", "--no-color"), "a node has saved in spite of BROKY_SAVE_ON_STOP=false"
    return f"SIGTERM ended all three with 0 in {seconds:.1f} s, and none has saved"


def secure(cluster: Cluster, folder: str) -> str:
    """Starts the containers with TLS. A client with a certificate can push and read, and a client without one cannot."""
    started = time.monotonic()
    cluster.files.append(ROOT / "docker-compose.tls.yml")
    cluster.compose("run", "--rm", "cert")
    cluster.compose("up", "--detach", "--no-build")
    wait("three healthy containers with TLS", cluster.is_healthy)
    certificates = Path(folder) / "certificates"
    subprocess.run(["docker", "cp", f"{cluster.container('n1')}:/tls", certificates], check=True, capture_output=True)
    authority = ["--tls-ca", str(certificates / "ca.pem")]
    identity = ["--tls-cert", str(certificates / "app.pem"), "--tls-key", str(certificates / "app.key")]
    server = ["--server", cluster.addresses()]
    for options, is_accepted in [(authority, False), ([*authority, *identity], True)]:
        pusher = cluster.run("push", "secure", *server, *options, stdin=subprocess.PIPE)
        _, words = pusher.communicate("one\n", timeout=PATIENCE_SECONDS)
        assert (pusher.returncode == 0) == is_accepted, f"push with {options}: {words}"
    reader = cluster.run("sub", "secure", "--from", "earliest", "--count", "1", *server, *authority, *identity,
                         stdout=subprocess.PIPE)
    assert reader.communicate(timeout=PATIENCE_SECONDS)[0] == "one\n", "read with TLS"
    return f"with TLS, a client needs a certificate; healthy and tried in {time.monotonic() - started:.1f} s"


def check_failover(cluster: Cluster, folder: str) -> Iterator[str]:
    """Gives a line for each thing that holds; fails with the first that does not."""
    processes: Processes = []
    cluster.environment["BROKY_SAVE_ON_STOP"] = "false"
    try:
        cluster.compose("build")
        cluster.compose("up", "--detach", "--no-build")
        yield f"three containers of an image of one file: all healthy and in sync after {cluster.wait_until_whole():.1f} s"
        try_every_port(cluster)
        leave_session(f"127.0.0.1:{cluster.environment['N1_MQTT']}", "device", "commands")
        yield "each of the published ports alone takes pushes and subscriptions, and N1_MQTT takes a session"
        victim, words = kill_one(cluster, folder, processes)
        yield words
        yield bring_back(cluster, folder, processes, victim)
        yield stop(cluster)
        yield secure(cluster, folder)
    finally:
        for process in processes:
            if process.poll() is None:
                process.kill()
                process.wait()


def check_saving(cluster: Cluster, folder: str) -> Iterator[str]:
    """With the default settings, the data outlives the containers: after a changed variable, and after `down`."""
    def start(name: str, *arguments: str) -> Client:
        return Client(name, [str(cluster.binary), *arguments, "--server", cluster.addresses()], Path(folder))

    def come_up() -> str:
        cluster.compose("up", "--detach", "--no-build")
        seconds = cluster.wait_until_whole()
        data = kept.check()
        for name in NAMES:
            expect_no_loss(cluster, name)
        return f"healthy after {seconds:.1f} s, with all {data}; no node reports a loss"

    cluster.compose("build")
    cluster.compose("up", "--detach", "--no-build")
    cluster.wait_until_whole()
    creator = cluster.run(*CREATE_GROUP, "--admin", f"127.0.0.1:{cluster.admins['n1']}", stdout=subprocess.DEVNULL)
    _, words = creator.communicate(timeout=PATIENCE_SECONDS)
    assert creator.returncode == 0, f"groups create: {words}"
    kept = Kept(start)
    before = set(cluster.compose("ps", "--quiet").split())
    cluster.environment.update(BROKY_MEMORY="", MEMORY_LIMIT="256m")
    words = come_up()
    assert before.isdisjoint(cluster.compose("ps", "--quiet").split()), "a changed memory has not replaced every container"
    metrics = get(f"127.0.0.1:{cluster.admins['n1']}", "/metrics") or ""
    assert f"broky_memory_max_bytes {176 << 20}" in metrics, "the node has not sized itself by MEMORY_LIMIT"
    yield f"after `up` with a MEMORY_LIMIT: {words}"
    cluster.compose("down")
    yield f"after `down` and `up`: {come_up()}"


def expect_no_loss(cluster: Cluster, name: str) -> None:
    """After a possible loss, the state is `recovered` for a day. The other states except `well` are transient here."""
    wait(f"the status of {name} settles", lambda: cluster.outlook(name).get("state") in ("well", "recovered"))
    outlook = cluster.outlook(name)
    assert outlook.get("data", "").startswith("nothing is lost since the founding"), f"{name} reports a loss: {outlook}"


def check_users(cluster: Cluster, folder: str) -> Iterator[str]:
    """Five containers with TLS and users, and the renewal of their certificates, as docs/deployment.md has them."""
    folder = tempfile.mkdtemp(dir=folder)

    def shell(script: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(["bash", "-euo", "pipefail", "-c", script], cwd=folder, env=cluster.environment, capture_output=True,
                              text=True, timeout=PATIENCE_SECONDS, check=False)

    def paste(start: str) -> None:
        """Runs a block of the manual. The check sets the names and the files of its own project."""
        [block] = re.findall(rf"```sh\n({re.escape(start)}.*?)```", (ROOT / "docs/deployment.md").read_text(), re.DOTALL)
        compose = " ".join([*cluster.compose_command, "--project-directory", f"'{ROOT}'", *(f"--file '{file}'" for file in cluster.files)])
        script = re.sub(r"^docker-compose ", f"{compose} ", block, flags=re.MULTILINE).replace("broky-renewal", f"{cluster.project}-renewal")
        done = shell(f"broky() {{ '{cluster.binary}' \"$@\"; }}\n{script}")
        assert done.returncode == 0, f"{start}: {done.stdout}{done.stderr}"

    names, certificates = [*NAMES, "n4", "n5"], Path(folder) / "certificates"
    for name in names[len(NAMES):]:
        cluster.clients[name] = OWN_PORTS.claim()
        cluster.environment.update({f"{name.upper()}_PORT": str(cluster.clients[name]), f"{name.upper()}_ADMIN": str(OWN_PORTS.claim())})
    cluster.files.append(ROOT / "docker-compose.tls.yml")
    cluster.environment.update(COMPOSE_PROFILES="five", ACCESS_DIR=f"{folder}/access", BROKY_MEMORY="", MEMORY_LIMIT="256m")
    cluster.compose("build", "n1")
    cluster.compose("run", "--rm", "cert")
    cluster.compose("up", "--detach", "--no-build")
    subprocess.run(["docker", "cp", f"{cluster.container('n1')}:/tls", certificates], check=True, capture_output=True)
    cluster.environment.update(BROKY_TLS_CA=f"{certificates}/ca.pem", BROKY_TLS_CERT=f"{certificates}/app.pem",
                               BROKY_TLS_KEY=f"{certificates}/app.key", BROKY_SERVER=cluster.addresses(names),
                               BROKY_ADMIN=f"localhost:{cluster.admins['n1']}")
    cluster.files.append(ROOT / "docker-compose.users.yml")
    paste("broky cert --dir certificates --client ops")
    wait("five healthy containers", lambda: all(cluster.inspect(name, "{{.State.Health.Status}}") == "healthy" for name in names))
    for name in names:
        denied = shell(f"echo 1 | '{cluster.binary}' push refunds --server {cluster.addresses([name])}")
        assert "DENIED" in denied.stderr, f"{name} has answered a push without the permission: {denied.stderr}"
    yield "five containers with TLS and users: each refuses a push without the permission"

    def serves_its_file(name: str) -> bool:
        served = ssl.get_server_certificate(("127.0.0.1", cluster.clients[name]), timeout=PATIENCE_SECONDS)
        return served.split() == (certificates / f"{name}.pem").read_text().split()

    paste("rm certificates/n?.pem")
    wait("each node has its new certificate", lambda: all(map(serves_its_file, names)))
    yield "the running nodes take renewed certificates"


PARTS = {"failover": check_failover, "saving": check_saving, "users": check_users}


def main() -> None:
    parser = plain_parser(__doc__)
    parser.add_argument("--binary", type=Path, help="a static broky within target/static")
    parser.add_argument("--part", action="append", choices=PARTS, help="only this part; may be repeated")
    args = parser.parse_args()
    if not succeeds("docker", "info"):
        unavailable("no Docker engine answers `docker info`", "install Debian's package docker.io, and start the engine")
    names = ("docker-compose",), ("docker", "compose")
    compose = next((command for command in names if succeeds(*command, "version")), None)
    if compose is None:
        unavailable("the program docker-compose is missing", "install Debian's package docker-compose")
    binary = args.binary
    if binary is None:
        built = subprocess.run([ROOT / "scripts/build-static", "--dev"], stdout=subprocess.PIPE, text=True, check=False)
        if built.returncode != 0:
            sys.exit("compose: scripts/build-static failed")
        binary = ROOT / built.stdout.strip()
    binary = Path(need_binary(str(binary), "scripts/build-static --dev")).resolve()
    if not binary.is_relative_to(ROOT / "target/static"):
        sys.exit(f"compose: {binary} is not within target/static, which is all that the image's build sees")
    passed = 0
    with tempfile.TemporaryDirectory() as folder:
        try:
            for part in args.part or PARTS:
                with Cluster(compose, binary) as cluster:
                    for words in PARTS[part](cluster, folder):
                        passed += 1
                        print(f"ok      {words}", flush=True)
        except AssertionError as error:
            print(f"FAILED  {error}\n{passed} passed, 1 failed")
            sys.exit(1)
    print(f"{passed} passed, 0 failed")
