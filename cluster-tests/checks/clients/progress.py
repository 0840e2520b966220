"""The packages for TypeScript and Go name themselves and report their progress, also behind a proxy that spreads requests."""

from __future__ import annotations

import threading
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import unquote

from checks.clients.languages import Client, Driver
from checks.nodes import FOUR_WORKERS, Cluster, port_of, post

NAME = "büro <1>+100%"
BEHIND = 30


def check(binary: str, commands: dict[str, list[str]]) -> str:
    with Cluster(binary, *FOUR_WORKERS) as cluster:
        names: set[str] = set()
        servers = [cluster.clients[0], spreading_proxy(cluster, names)]
        drivers = [Driver(cluster, *it, BROKY_CLIENT_NAME=NAME, GATES=str(cluster.folder)) for it in commands.items()]
        for driver in drivers:
            client = Client(driver, cluster.clients)
            client("setValue", "k", "value").result()
            assert post(cluster.clients[0], f"/v1/push/{client.own('k')}?ttl_ms=1", b"expired")[0] == 200
            for server, start in zip(servers, ("earliest", "latest")):
                Client(driver, [server]).subscribe("k", **{"from": start}).expect("message")
            client("pushMany", "k", ["stall", *["x"] * BEHIND]).result()
        wait_for_lags(cluster, [BEHIND] * 4)
        assert all(it["name"] == NAME and it["lag_seconds"] > 0 for it in subscribers(cluster)), subscribers(cluster)
        assert names == {NAME}, names
        (cluster.folder / "stall").touch()
        wait_for_lags(cluster, [0] * 4)
        for driver in drivers:
            driver.process.kill()
        wait_for_lags(cluster, [])
        wrong_reports(cluster)
    return "names and the exact lag, directly and through another node; a report needs its ticket"


def subscribers(cluster: Cluster) -> Any:
    return cluster.nodes[2].report("/subscribers")["subscribers"]


def wait_for_lags(cluster: Cluster, lags: list[int]) -> None:
    try:
        cluster.wait_for(f"the lags are {lags}", lambda: [it["lag_messages"] for it in subscribers(cluster)] == lags)
    except AssertionError as error:
        raise AssertionError(f"{error}: {subscribers(cluster)}") from None


def spreading_proxy(cluster: Cluster, names: set[str]) -> str:
    """Sends streams to the first node, and reports to the second one. Collects the names of the clients."""

    class Proxy(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.wfile.write(f"HTTP/1.0 307 -\r\nlocation: http://{cluster.clients[0]}{self.path}\r\n\r\n".encode())

        def do_POST(self) -> None:
            names.add(unquote(self.headers["broky-name"]))
            with suppress(OSError, HTTPException):
                status, _ = post(cluster.clients[1], self.path, self.rfile.read(int(self.headers["content-length"])))
                self.wfile.write(f"HTTP/1.0 {status} -\r\ncontent-length: 2\r\n\r\n{{}}".encode())

    address = cluster.free_address()
    threading.Thread(target=ThreadingHTTPServer(("127.0.0.1", port_of(address)), Proxy).serve_forever, daemon=True).start()
    return address


def wrong_reports(cluster: Cluster) -> None:
    with closing(HTTPConnection(cluster.clients[0], timeout=60)) as connection:
        connection.request("GET", "/v1/subscribe?pattern=own")
        stream = connection.getresponse()
        ticket = stream.headers["broky-stream"]
        cluster.push(b"1\n2\n3\n4\nlast\n", "own")
        assert any(b"last" in line for line in stream)
        wrong = [f"{ticket.rpartition('-')[0]}-1", "", "999-0-0-0", f"{ticket.partition('-')[0]}-999-999-0"]
        reports = [{"stream": ticket, "messages": 2}, {"stream": ticket, "messages": 1}, *({"stream": it, "messages": 4} for it in wrong)]
        assert post(cluster.clients[1], "/v1/progress", reports) == (200, {})
        wait_for_lags(cluster, [3])
        for body in (b"", [{"stream": ticket, "messages": -1}], reports * 1000):
            assert post(cluster.clients[0], "/v1/progress", body)[1]["code"] == "MALFORMED"
