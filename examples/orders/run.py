#!/usr/bin/env python3
"""Starts the shop: three nodes, a worker and a web server. Restarts each one that you kill. Ctrl-C ends all."""

from __future__ import annotations

import argparse
import json
import os
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO

try:
    from broky import ConfigError
    from broky.testing import find_binary
except ImportError:
    sys.exit("orders: the Python package broky is missing: run `pip install ./python` in the repository")

HERE = Path(__file__).resolve().parent
HOST = "127.0.0.1"
START_SECONDS = 60
RESTART_SECONDS = 10
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class Process:
    """A child process that starts again after its death."""

    def __init__(self, name: str, command: list[str], log: IO[bytes] | None) -> None:
        self.name = name
        self.command = command
        self.log = log
        self.start()

    def start(self) -> None:
        # In a session of its own, the child does not get the terminal's Ctrl-C.
        self.child = subprocess.Popen(self.command, stdin=subprocess.DEVNULL, stderr=self.log, start_new_session=True)
        self.restart_at: float | None = None

    def watch(self) -> None:
        if self.child.poll() is None:
            return
        if self.restart_at is None:
            self.restart_at = time.monotonic() + RESTART_SECONDS
            print(f"{self.name} is dead, and restarts in {RESTART_SECONDS} s", flush=True)
        elif time.monotonic() >= self.restart_at:
            self.start()
            print(f"{self.name} runs again: kill -9 {self.child.pid}", flush=True)

    def kill(self) -> None:
        self.child.kill()
        self.child.wait()


class Shop:
    """All processes. Their files are in the current folder."""

    def __init__(self, binary: str, port: int, cleanup: ExitStack) -> None:
        self.binary = binary
        self.port = port
        self.cleanup = cleanup
        # The client port of each node. The next two ports are for other nodes and for the status page.
        self.nodes = {"n1": port + 1, "n2": port + 4, "n3": port + 7}
        self.processes: list[Process] = []

    def write_files(self) -> None:
        shutil.copytree(HERE / "static", "public")
        token, hash_line = subprocess.check_output([self.binary, "token"], text=True).splitlines()
        Path("shop.token").write_text(token)
        Path("customers.secret").write_text(secrets.token_hex(32))
        Path("access.toml").write_text((HERE / "access.toml").read_text() + hash_line)

    def start_nodes(self) -> None:
        log = self.cleanup.enter_context(Path("nodes.log").open("ab"))  # noqa: SIM115
        peers = ",".join(f"{HOST}:{port + 1}" for port in self.nodes.values())
        for name, port in self.nodes.items():
            flags = (
                f"--name {name} --data-dir {name} --expect 3 --join {peers} --memory 64MiB --workers 1 "
                f"--listen {HOST}:{port} --peer-listen {HOST}:{port + 1} --admin-listen {HOST}:{port + 2} "
                f"--access access.toml --allow-origin http://{HOST}:{self.port},http://localhost:{self.port}"
            )
            self.start(name, [self.binary, "serve", *flags.split()], log)
        for port in self.nodes.values():
            self.wait_for(port + 2, "/readyz")

    def start_application(self) -> None:
        # With a copy of the module, the page loads while any node is dead.
        Path("public/broky.js").write_bytes(self.wait_for(self.nodes["n1"], "/v1/broky.js"))
        os.environ["BROKY_SERVER"] = ",".join(f"{HOST}:{port}" for port in self.nodes.values())
        os.environ["BROKY_TOKEN_FILE"] = "shop.token"
        self.start("worker", [sys.executable, "-B", str(HERE / "worker.py")])
        self.start("web", [sys.executable, "-B", str(HERE / "web.py"), str(self.port)])
        self.write_state()
        self.wait_for(self.port, "/")

    def watch(self) -> None:
        print(f"The shop is open: http://{HOST}:{self.port}\nOrder something. Then kill a node in another terminal:")
        for process in self.processes[: len(self.nodes)]:
            print(f"    kill -9 {process.child.pid}    # {process.name}")
        print("Ctrl-C ends the shop.", flush=True)
        while True:
            time.sleep(0.2)
            for process in self.processes:
                process.watch()
            self.write_state()

    def start(self, name: str, command: list[str], log: IO[bytes] | None = None) -> None:
        self.processes.append(Process(name, command, log))
        self.cleanup.callback(self.processes[-1].kill)

    def wait_for(self, port: int, path: str) -> bytes:
        without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        deadline = time.monotonic() + START_SECONDS
        while time.monotonic() < deadline and all(each.child.poll() is None for each in self.processes):
            with suppress(OSError), without_proxy.open(f"http://{HOST}:{port}{path}", timeout=5) as answer:
                return bytes(answer.read())
            time.sleep(0.05)
        sys.exit(f"orders: the shop did not start. The log of its nodes:\n{Path('nodes.log').read_text()}")

    def write_state(self) -> None:
        """Gives the page the addresses of the nodes, and the ids of the living processes."""
        servers = [f"http://{HOST}:{port}" for port in self.nodes.values()]
        pids = {each.name: None if each.restart_at else each.child.pid for each in self.processes if each.name != "web"}
        Path("cluster.new").write_text(json.dumps({"servers": servers, "pids": pids}))
        os.replace("cluster.new", "public/cluster.json")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, default=7500, help="the page's port; the nodes use the next nine (default: 7500)")
    port = parser.parse_args().port
    if not 1 <= port <= 65526:
        parser.error("--port must be from 1 to 65526")
    check_ports(range(port, port + 10))
    binary = find_program()
    for name in [name for name in os.environ if name.startswith("BROKY_")]:
        del os.environ[name]  # the settings of another cluster
    for number in STOP_SIGNALS:
        signal.signal(number, stop)
    with ExitStack() as cleanup:
        os.chdir(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="broky-orders-")))
        shop = Shop(binary, port, cleanup)
        shop.write_files()
        shop.start_nodes()
        shop.start_application()
        shop.watch()


def check_ports(ports: range) -> None:
    for port in ports:
        try:
            socket.create_server((HOST, port)).close()
        except OSError as error:
            sys.exit(
                f"orders: cannot use port {port}: {os.strerror(error.errno or 0)}. "
                f"The shop needs the ports {ports[0]} to {ports[-1]}; choose others with --port."
            )


def find_program() -> str:
    """The installed program broky, or else the one that cargo has built in this repository."""
    os.environ["PATH"] += f"{os.pathsep}{HERE.parent.parent}/target/release"
    try:
        return os.path.abspath(find_binary())
    except ConfigError as error:
        sys.exit(f"orders: {error}")


def stop(*_: object) -> None:
    for number in STOP_SIGNALS:
        signal.signal(number, lambda *_: None)  # a second Ctrl-C must not interrupt the cleanup
    sys.exit(0)


if __name__ == "__main__":
    main()
