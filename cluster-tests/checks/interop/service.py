"""Runs a service with requests, scheduled jobs and three workers, from the gRPC programs of the manual in Python and Go.

    scripts/check service [--binary target/release/broky] [--seed 1] [PART ...]

- `secure`: five nodes with TLS and users, which the programs reach by a host name.
- `nginx`, `haproxy`: a rolling restart behind the shipped file. Before it, each kind of call waits behind that proxy.
- `chaos`: `broky chaos` with all its faults.

Needs Go, nginx, HAProxy, the Python package grpcio-tools, and Debian's gRPC for Go.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from checks.clients.languages import DRIVERS
from checks.interop.programs import FILES, Commands, import_stubs, prepare_go, prepare_python
from checks.interop.proxied import check_kept_connections, check_waiting_calls
from checks.interop.stubs import FAULTS, meet_each_fault
from checks.nodes import Cluster, Processes, new_user, port_of
from checks.script import ROOT, beside, choose, in_turn, need_package, new_parser
from checks.web.shipped import start_proxy

RIGHTS = """push = ["upper.*", "python", "go", "!system/inbox/*"]
subscribe = ["upper.*", "python", "go"]
groups = ["upper", "python", "go"]"""


class Service:
    """The command of the driver, and the folder with the programs."""

    def __init__(self, folder: Path) -> None:
        shutil.copytree(ROOT / FILES, folder)
        self.folder = folder
        go = prepare_go(folder)["push"][:-1]
        python = {"request": ["requester.py"], "respond": ["responder.py"], "later": ["later.py", "NAME"], "work": ["worker.py", "NAME"]}
        prepare_python(folder)
        self.programs: dict[str, Commands] = {
            "python": {verb: [sys.executable, *words] for verb, words in python.items()},
            "go": {verb: [*go, verb, *words[1:]] for verb, words in python.items()},
        }

    def command(self, owner: Processes) -> list[str]:
        return [sys.executable, str(DRIVERS / "service.py"), str(owner.folder), json.dumps(self.programs)]

    @contextmanager
    def running(self, cluster: Cluster, **variables: str) -> Iterator[list[str]]:
        """Enters when all programs work. The list then gets the driver's report."""
        driver = cluster.spawn(self.command(cluster), cwd=self.folder, env={**os.environ, **variables}, stdout=subprocess.PIPE)
        log = cluster.folder / "commands.log"
        cluster.wait_for("all programs work", lambda: driver.poll() is not None or "all programs work" in log.read_text(), 240)
        report: list[str] = []
        try:
            yield report
        finally:
            # Only the driver can end its programs.
            (cluster.folder / "enough").touch()
            report.append(driver.communicate(timeout=600)[0].decode().strip())
        assert driver.returncode == 0, f"the service has failed: {log.read_text()[-1000:]}"


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--seed", default="1")
    parser.add_argument("only", nargs="*", metavar="PART")
    options = parser.parse_args()
    need_package("grpcio-tools", "grpc_tools")
    with tempfile.TemporaryDirectory() as root:
        service = Service(Path(root) / "src/feed")
        stubs = import_stubs(service.folder)
        parts = {"secure": partial(check_secure, options.binary, service)}
        parts |= {proxy: partial(check_proxy, options.binary, service, stubs, proxy) for proxy in ("nginx", "haproxy")}
        parts["chaos"] = partial(check_chaos, options.binary, service, options.seed)
        in_turn(choose(dict(parts), options.only))


def check_secure(binary: str, service: Service) -> str:
    cluster = Cluster(binary, "--workers", "4", size=5)
    token, user = new_user(binary, "shop", RIGHTS)
    cluster.use_access(user)
    authority = cluster.use_tls() / "ca.pem"
    servers = ",".join(f"localhost:{port_of(address)}" for address in cluster.clients)
    with cluster, service.running(cluster, BROKY_SERVER=servers, BROKY_TLS_CA=str(authority), BROKY_TOKEN=token) as report:
        cluster.replace(cluster.nodes[0], kill=True)
    return report[0]


def check_proxy(binary: str, service: Service, stubs: tuple[Any, Any], proxy: str) -> str:
    pb, services = stubs
    waits = [0.0]
    with Cluster(binary, "--workers", "2", "--memory", "128MiB") as cluster:
        addresses = start_proxy(proxy, cluster)
        check_waiting_calls(cluster, addresses, pb, services)
        check_kept_connections(cluster, addresses["grpc"], pb, services)

        def keep_pushing(end: threading.Event) -> None:
            import grpc

            options = [("grpc.initial_reconnect_backoff_ms", 100)]
            with grpc.insecure_channel(addresses["grpc"], options) as channel:
                since = time.monotonic()
                while not end.wait(0.02):
                    if not services.PubSubStub(channel).Push.future(pb.PushRequest(key="clock"), timeout=5).exception():
                        waits.append(time.monotonic() - since)
                        since = time.monotonic()

        with service.running(cluster, BROKY_SERVER=addresses["grpc"]) as report, beside(keep_pushing):
            for node in cluster.nodes:
                cluster.replace(node)
            pushes = len(waits)
            cluster.wait_for("a push after the last restart", lambda: len(waits) > pushes + 1)
        errors = "".join(log.read_text() for log in cluster.folder.glob("error.log"))
        assert "no live upstreams" not in errors, "nginx has taken all nodes out of service"
    return f"{report[0]}; the restarts delay a push by at most {max(waits):.1f} s"


def check_chaos(binary: str, service: Service, seed: str) -> str:
    with Processes() as owner:
        # A crash comes early in each round, and the programs need some seconds to start.
        chaos = [binary, "chaos", "--seed", seed, "--hold", "10s"]
        return meet_each_fault(owner, chaos, FAULTS["default"] + FAULTS["chosen"], service.command(owner), service.folder)
