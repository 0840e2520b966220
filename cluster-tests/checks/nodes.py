"""Starts, watches and ends the nodes of all checks and benchmarks, and the programs beside them.

Each `Processes` has a folder for logs and data. The folder stays after a failure, and the script names it. A script ends only
the processes that it has started.

Several scripts can run at the same time, because each one locks its ports in one shared file. The ports lie below those of the
Rust tests, and below the kernel's ephemeral range. So no other socket gets the port of a killed node (see node/src/helpers/ports.rs).
"""

from __future__ import annotations

import atexit
import fcntl
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import cache
from http.client import HTTPException
from pathlib import Path
from typing import TYPE_CHECKING, Any

from checks.script import SCRIPT

if TYPE_CHECKING:
    from typing import Self

MIB = 1 << 20
# Flags for a small node in the shape that users run.
FOUR_WORKERS = ("--workers", "4", "--memory", "64MiB")
THROW_AWAY = {"BROKY_DATA_DIR": "none", "BROKY_SAVE_ON_STOP": "false", "BROKY_FOUND_AT_ONCE": "true"}
# With this variable, the admin port of a node with users admits `get`, `Cluster.output` and `Cluster.create_group`.
ADMIN_VARIABLE = {"BROKY_ADMIN_TOKEN": "the-admin-token-of-the-checks"}
AS_ADMIN = {"authorization": f"Bearer {ADMIN_VARIABLE['BROKY_ADMIN_TOKEN']}"}
ADMIN_ADDRESSES: set[str] = set()
STALL_SECONDS = 0.5
PORTS = range(8000, 10_000)
# Byte N of this file is the lock of port N. The path ignores TMPDIR, because all scripts of a machine must share the file.
PORT_LOCKS = "/tmp/broky-ports.lock"
WITHOUT_PROXY = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def wait_for(what: str, condition: Callable[[], object], seconds: float = 60, pause: float = 0.05,
             explain: Callable[[], str] = str) -> float:
    """Returns how long the condition took to become true. After the deadline, it fails with the text of `explain`."""
    begun = time.monotonic()
    while not condition():
        assert time.monotonic() - begun < seconds, f"{what}: not within {seconds} s {explain()}".rstrip()
        time.sleep(pause)
    return time.monotonic() - begun


def wait_for_value(what: str, find: Callable[[], Any], seconds: float = 60) -> Any:
    """The first result that is neither None nor empty."""
    found: list[Any] = []

    def is_found() -> object:
        found[:] = [find()]
        return found[0]

    wait_for(what, is_found, seconds)
    return found[0]


def get(address: str, path: str, seconds: float = 5) -> str | None:
    """The body of a page. None when the server does not answer, or answers with an error."""
    headers = AS_ADMIN if address in ADMIN_ADDRESSES else {}
    try:
        with WITHOUT_PROXY.open(urllib.request.Request(f"http://{address}{path}", headers=headers), timeout=seconds) as answer:
            return str(answer.read().decode())
    except (OSError, HTTPException):
        return None


def request(address: str, method: str, path: str, body: bytes | None = None, seconds: float = 60, **headers: str) -> tuple[int, bytes]:
    """The status and the body of an answer. In a header's name, `_` stands for `-`."""
    fields = {name.replace("_", "-"): value for name, value in headers.items()}
    try:
        answer = WITHOUT_PROXY.open(urllib.request.Request(f"http://{address}{path}", body, fields, method=method), timeout=seconds)
    except urllib.error.HTTPError as error:
        answer = error
    with answer:
        return answer.status, answer.read()


def post(address: str, path: str, body: object = None, **headers: str) -> tuple[int, Any]:
    """The status and the JSON of an answer. A body that is not bytes is sent as JSON."""
    data = b"" if body is None else body if isinstance(body, bytes) else json.dumps(body).encode()
    status, answer = request(address, "POST", path, data, 60, **headers)
    return status, json.loads(answer)


def connect_to(address: str, seconds: float | None = 60) -> socket.socket:
    """A connection to a loopback address, with this time-out."""
    return socket.create_connection(("127.0.0.1", port_of(address)), seconds)


def is_listening(address: str) -> bool:
    with suppress(OSError), connect_to(address, 1):
        return True
    return False


def new_user(binary: str, name: str, rights: str = "") -> tuple[str, str]:
    """A token from `broky token`, and the user's table for the access file."""
    token, entry = subprocess.check_output([binary, "token"], text=True).split("\n", 1)
    return token, f"[users.{name}]\n{rights}\n{entry}"


def port_of(address: str) -> int:
    return int(address.rpartition(":")[2])


def cpu_seconds(pid: int) -> float:
    """User and system time of a process so far, in ticks of the kernel. It includes threads that have ended."""
    fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


class Ports:
    """The ports that this process has claimed. The kernel releases their locks when the process ends."""

    def __init__(self) -> None:
        self.claimed: set[int] = set()
        self.mutex = threading.Lock()  # the locks in the file do not exclude threads
        self.last = os.getpid() * 97
        try:
            self.file = os.open(PORT_LOCKS, os.O_RDWR | os.O_CREAT | os.O_EXCL)
            os.fchmod(self.file, 0o666)
        except FileExistsError:
            self.file = os.open(PORT_LOCKS, os.O_RDWR | os.O_NOFOLLOW)

    def claim(self) -> int:
        """A loopback port that is free for TCP and UDP."""
        with self.mutex:
            for _ in PORTS:
                self.last += 1
                port = PORTS[self.last % len(PORTS)]
                if port not in self.claimed and self.try_lock(port):
                    self.claimed.add(port)
                    return port
        raise AssertionError(f"no port from {PORTS[0]} to {PORTS[-1]} is free")

    def try_lock(self, port: int) -> bool:
        try:
            fcntl.lockf(self.file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
            for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                with socket.socket(type=kind) as probe:
                    probe.bind(("127.0.0.1", port))
        except OSError:
            fcntl.lockf(self.file, fcntl.LOCK_UN, 1, port)
            return False
        return True

    def release(self, ports: Iterable[int]) -> None:
        with self.mutex:
            for port in ports:
                fcntl.lockf(self.file, fcntl.LOCK_UN, 1, port)
                self.claimed.remove(port)
                ADMIN_ADDRESSES.discard(f"127.0.0.1:{port}")


class Children:
    """The running children of this process. They end with it, also those of an interrupted thread."""

    def __init__(self) -> None:
        self.running: list[subprocess.Popen[bytes]] = []
        self.mutex = threading.Lock()
        atexit.register(self.end)

    def start(self, command: Sequence[str | Path], **options: Any) -> subprocess.Popen[bytes]:
        with self.mutex:
            child = subprocess.Popen(command, **options)
            self.running = [each for each in self.running if each.returncode is None] + [child]
        return child

    def end(self) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        self.mutex.acquire()  # for ever, so that no thread starts another child
        for child in self.running:
            child.kill()


OWN_PORTS = Ports()
CHILDREN = Children()


class Server:
    """A process with a log, which can be killed and started again. `probe` tells whether it is ready."""

    def __init__(self, owner: Processes, name: str, command: Sequence[str], probe: Callable[[], object]) -> None:
        self.name = name
        self.log = owner.folder / f"{name}.log"
        self.command = list(command)
        self.probe = probe
        self.files_max: int | None = None  # the soft and the hard limit of open files
        self.wrapper: list[str] = []  # a program that runs the command in its own process
        self.is_wanted = False  # whether the process should run
        self.process: subprocess.Popen[bytes]
        owner.servers.append(self)

    def start(self, **options: Any) -> None:
        limit = ["/bin/sh", "-c", f'ulimit -n {self.files_max} && exec "$@"', "sh"] if self.files_max else []
        with self.log.open("ab") as log:
            options = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, **options}
            self.process = CHILDREN.start([*limit, *self.wrapper, *self.command], **options)
        self.is_wanted = True

    def check(self) -> None:
        """Fails when the process has ended by itself."""
        assert not self.is_wanted or self.process.poll() is None, self.describe_end()

    def is_ready(self) -> bool:
        self.check()
        return bool(self.probe())

    def wait_until_ready(self, seconds: float = 60) -> None:
        wait_for(f"{self.name} is ready", self.is_ready, seconds)

    def send_signal(self, number: int) -> None:
        self.process.send_signal(number)

    def keep_stalling(self, end: threading.Event) -> None:
        """Stops the process for 0.5 s of each 0.6 s."""
        while not end.is_set():
            self.send_signal(signal.SIGSTOP)
            end.wait(STALL_SECONDS)
            self.send_signal(signal.SIGCONT)
            end.wait(0.1)

    def kill(self) -> None:
        if self.is_wanted:
            self.is_wanted = False
            self.process.kill()
            self.process.wait()

    def stop(self, seconds: float = 60) -> None:
        """Sends SIGTERM. The process must end in time, and with exit code 0."""
        self.process.terminate()
        self.wait_for_end(seconds)

    def wait_for_end(self, seconds: float = 60) -> None:
        wait_for(f"{self.name} ends after SIGTERM", lambda: self.process.poll() is not None, seconds, 0.01)
        self.is_wanted = False
        assert self.process.returncode == 0, self.describe_end()

    def log_text(self) -> str:
        return self.log.read_text(errors="replace")

    def describe_end(self) -> str:
        last_lines = "\n".join(self.log_text().splitlines()[-15:])
        return f"{self.name} ended with exit code {self.process.returncode}. Its log ends with:\n{last_lines}"

    def memory_bytes(self, field: str = "VmRSS") -> int:
        """The resident memory. With `VmHWM`, its peak."""
        self.check()
        return int(Path(f"/proc/{self.process.pid}/status").read_text().split(f"{field}:")[1].split()[0]) * 1024

    def cpu_seconds(self) -> float:
        self.check()
        return cpu_seconds(self.process.pid)

    def run_seconds(self) -> float:
        """The time of the running threads on a core, to the nanosecond. Ticks are too coarse for an idle node."""
        self.check()
        total = 0
        for task in Path(f"/proc/{self.process.pid}/task").iterdir():
            with suppress(OSError):  # the thread has ended
                total += int((task / "schedstat").read_text().split()[0])
        return total / 1e9


class Processes:
    """Servers and commands, with their ports and their folder. Leaving the context ends them all."""

    def __init__(self) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix=f"broky-{SCRIPT}-"))
        self.ports: list[int] = []
        self.servers: list[Server] = []
        self.commands: list[subprocess.Popen[bytes]] = []

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException as error:
            self.__exit__(type(error))
            raise
        return self

    def __exit__(self, failure: type[BaseException] | None, *_: object) -> None:
        crashed = [server for server in self.servers if server.is_wanted and server.process.poll() is not None]
        for command in self.commands:
            command.kill()
            command.wait()
        for server in self.servers:
            server.kill()
        OWN_PORTS.release(self.ports)
        if crashed or (failure and issubclass(failure, Exception)):
            ended = "".join(f"{server.name} has ended by itself; " for server in crashed)
            print(f"{SCRIPT}: {ended}the output of servers and clients is in {self.folder}", file=sys.stderr)
        else:
            shutil.rmtree(self.folder, ignore_errors=True)
        assert failure or not crashed, crashed[0].describe_end()

    def start(self, seconds: float = 60) -> None:
        """Starts the servers that do not run, and waits until all are ready."""
        for server in self.servers:
            if not server.is_wanted:
                server.start()
        self.wait_until_ready(seconds)

    def wait_until_ready(self, seconds: float = 60) -> float:
        return self.wait_for("all servers are ready", self.is_ready, seconds,
                             lambda: f"(not ready: {[server.name for server in self.servers if not server.probe()]})")

    def is_ready(self) -> bool:
        return all(server.is_ready() for server in self.servers)

    def wait_for(self, what: str, condition: Callable[[], object], seconds: float = 60, explain: Callable[[], str] = str) -> float:
        """Like the function `wait_for`, but fails at once when a server has ended by itself."""

        def is_met() -> object:
            for server in self.servers:
                server.check()
            return condition()

        return wait_for(what, is_met, seconds, explain=explain)

    def were_aside(self) -> list[str]:
        """The nodes that have been set aside at any time."""
        return [log.stem for log in self.folder.glob("*.log") if b"keeps stalling, and is set aside" in log.read_bytes()]

    def were_cut_off(self) -> list[str]:
        """The nodes that have sent their clients away at any time."""
        return sorted(log.stem for log in self.folder.glob("*.log") if b"is cut off from the majority" in log.read_bytes())

    def free_address(self) -> str:
        self.ports.append(OWN_PORTS.claim())
        return f"127.0.0.1:{self.ports[-1]}"

    def serve(self, name: str, command: Sequence[str], probe: Callable[[], object]) -> Server:
        """Starts another server, and waits until it is ready."""
        server = Server(self, name, command, probe)
        server.start()
        server.wait_until_ready()
        return server

    def spawn(self, command: Sequence[str | Path], **options: Any) -> subprocess.Popen[bytes]:
        """Starts a program that may end by itself. By default, its stderr goes to commands.log."""
        with (self.folder / "commands.log").open("ab") as log:
            process = CHILDREN.start(command, **{"stderr": log, **options})
        self.commands.append(process)
        return process


@cache
def throw_away_variables(binary: str) -> dict[str, str]:
    """With these variables, a node has a data directory and saves only when its flags say so."""
    # Releases up to 0.7.0 need no variable, and would make a folder named `none`.
    has_default = "XDG_STATE_HOME" in subprocess.check_output([binary, "serve", "--help"], text=True)
    return THROW_AWAY if has_default else {}


class Node(Server):
    """A `broky serve`. It keeps its addresses when it starts again, also with another `binary` or other `flags`."""

    def __init__(self, owner: Processes, name: str, binary: str, *flags: str, addresses: Sequence[str] = ()) -> None:
        super().__init__(owner, name, [], lambda: self.get("/readyz") is not None)
        self.binary = binary
        self.flags = list(flags)
        self.address, self.peer, self.admin = addresses or [owner.free_address() for _ in range(3)]
        self.admin_listen = self.admin

    def start(self, **options: Any) -> None:
        listen = ["--listen", self.address, "--peer-listen", self.peer, "--admin-listen", self.admin_listen]
        self.command = [self.binary, "serve", "--name", self.name, *listen, *self.flags]
        options["env"] = {**options.get("env", os.environ), **throw_away_variables(self.binary), **ADMIN_VARIABLE}
        ADMIN_ADDRESSES.add(self.admin)
        super().start(**options)

    def get(self, path: str, seconds: float = 5) -> str | None:
        """A page of the admin port. None when the node does not answer, or answers with an error."""
        return get(self.admin, path, seconds)

    def may_stop(self) -> bool:
        return self.get(f"/nodes/{self.name}/can-stop") is not None

    def page(self, path: str) -> str:
        """A page of the admin port, which must answer."""
        page = self.get(path, 10)
        self.check()
        assert page is not None, f"{self.name} does not answer {path}"
        return page

    def report(self, path: str) -> Any:
        return json.loads(self.page(path))

    def view(self) -> dict[str, Any]:
        """The cluster, as this node sees it. Empty while the node starts, or does not answer."""
        return dict(json.loads(self.get("/status") or "{}").get("cluster") or {})

    def metrics(self) -> dict[str, float]:
        """The value of each series, by its name with its labels."""
        series = re.findall(r"^(\w.*) (\S+)$", self.page("/metrics"), re.MULTILINE)
        return {name: float(value) for name, value in series}

    def metric(self, name: str) -> float:
        """The value of one series. For a name without labels, the sum of all its series."""
        values = [value for series, value in self.metrics().items() if name in (series, series.partition("{")[0])]
        assert values, f"{self.name} has no metric {name}"
        return sum(values)


def stop_at_once(nodes: Sequence[Node]) -> None:
    for node in nodes:
        node.process.terminate()
    for node in nodes:
        node.wait_for_end()


class Cluster(Processes):
    """The nodes n1, n2 and so on. Entering the context starts them, and waits until they are ready."""

    def __init__(self, binary: str, *flags: str, size: int = 3, has_data: bool = False) -> None:
        super().__init__()
        self.binary = binary
        self.nodes = [Node(self, f"n{n + 1}", binary, *flags) for n in range(size)]
        self.clients = [node.address for node in self.nodes]
        self.admins = [node.admin for node in self.nodes]
        self.join = ("--join", ",".join(node.peer for node in self.nodes))
        if size > 1:
            self.add_flags("--expect", str(size), *self.join)
        if has_data:
            for node in self.nodes:
                node.flags += ["--data-dir", str(self.folder / node.name)]

    def node(self, name: str) -> Node:
        return next(node for node in self.nodes if node.name == name)

    def add_flags(self, *flags: str) -> None:
        for node in self.nodes:
            node.flags += flags

    def add_node(self, *flags: str) -> Node:
        """Starts a node that joins the running cluster, and does not wait."""
        node = Node(self, f"n{len(self.nodes) + 1}", self.binary, *self.join, *flags)
        self.nodes.append(node)
        self.clients.append(node.address)
        self.admins.append(node.admin)
        node.start()
        return node

    def use_access(self, text: str) -> None:
        """Gives the nodes an access file. A later call replaces its text."""
        file = self.folder / "access.toml"
        if not file.exists():
            self.add_flags("--access", str(file))
        file.write_text(text)

    def use_tls(self, *flags: str) -> Path:
        """Gives the nodes certificates, and returns their folder. The flags are those of `broky cert`."""
        folder = self.folder / "tls"
        names = [node.name for node in self.nodes]
        subprocess.run([self.binary, "cert", "--dir", folder, *names, *flags], check=True, stdout=subprocess.DEVNULL)
        self.add_flags("--tls", str(folder))
        return folder

    def wait_until_may_stop(self, node: Node, seconds: float = 60) -> None:
        self.wait_for(f"{node.name} may stop", lambda: self.is_ready() and node.may_stop(), seconds)

    def run(self, *command: str, **options: Any) -> subprocess.Popen[bytes]:
        """Starts a `broky` command that uses this cluster."""
        return self.spawn([self.binary, *command, "--server", ",".join(self.clients)], **options)

    def output(self, *command: str | Path, data: bytes = b"", code: int = 0) -> str:
        """Runs a `broky` command, which must end with this code. Returns its stdout and its stderr."""
        done = subprocess.run([self.binary, *command], input=data, capture_output=True, check=False, timeout=180,
                              env={**os.environ, **ADMIN_VARIABLE, "BROKY_SERVER": ",".join(self.clients)})
        assert done.returncode == code, f"{command}: exit code {done.returncode}: {done.stderr.decode()}"
        return (done.stdout + done.stderr).decode()

    def bench(self, *flags: str, **options: Any) -> dict[str, Any]:
        """The report of a `broky bench`, which must succeed and lose no message."""
        process = self.run("bench", "--json", *flags, stdout=subprocess.PIPE, stderr=subprocess.PIPE, **options)
        output, complaint = process.communicate()
        assert process.returncode == 0, f"bench {flags}: {complaint.decode()[-2000:]}"
        report = dict(json.loads(output))
        assert not report.get("lost"), report
        return report

    def run_seconds(self) -> float:
        return sum(node.run_seconds() for node in self.nodes)

    def kill_all(self) -> None:
        for node in self.nodes:
            node.kill()

    def replace(self, node: Node, *, kill: bool = False) -> None:
        """Replaces the process of a node as soon as the cluster can spare it."""
        self.wait_until_may_stop(node)
        (node.kill if kill else node.stop)()
        self.start()

    def push(self, data: bytes, *arguments: str) -> None:
        """Pushes this input, and waits until all of it is committed."""
        push = self.run("push", *arguments, stdin=subprocess.PIPE)
        push.communicate(data)
        assert push.returncode == 0, f"push {arguments}: exit code {push.returncode}"

    def keep_pushing(self, data: bytes, *arguments: str) -> subprocess.Popen[bytes]:
        """Starts to push this input, and does not wait."""
        with tempfile.TemporaryFile() as file:
            file.write(data)
            file.seek(0)
            return self.run("push", *arguments, stdin=file)

    def create_group(self, name: str, pattern: str, **options: str) -> None:
        """Creates a group without members. Repeats the call during a failover."""
        body = json.dumps({"patterns": [pattern], "options": options}).encode()

        def is_created() -> bool:
            status, reason = request(self.admins[0], "POST", f"/groups/{name}/create", body, 20, content_type="application/json", **AS_ADMIN)
            if status >= 300:
                assert status == 503, f"group {name} is not created: {status} {reason!r}"
                print(f"group {name} is not created yet: {reason.decode().strip()}", flush=True)
            return status < 300

        self.wait_for(f"group {name} is created", is_created)

    def group(self, name: str) -> dict[str, Any]:
        """The report of a group. Empty while the group does not run."""
        page = next(filter(None, (get(admin, "/groups") for admin in self.admins)), '{"groups": []}')
        return next((dict(each) for each in json.loads(page)["groups"] if each["name"] == name and each["is_running"]), {})

    def wait_for_group(self, name: str, what: str, **expected: object) -> float:
        """Waits until the report of a group has these values."""
        return self.wait_for(what, lambda: expected.items() <= self.group(name).items(), 120, lambda: f"(the group is {self.group(name)})")

    def wait_until_defined(self, name: str) -> None:
        """Waits until the three replicas of a group have its definition in their data directories."""
        files = [self.folder / node.name / "groups.json" for node in self.nodes]
        self.wait_for(f"the replicas save the definition of {name}",
                      lambda: sum(file.exists() and name in file.read_text() for file in files) == 3)
