"""Looks for the source of a flood as an operator does, and closes connections of each protocol through another node."""

from __future__ import annotations

import signal
import subprocess
from contextlib import suppress
from typing import Any
from urllib.parse import quote

from checks.mqtt.wire import connect, connect_packet, equal
from checks.nodes import FOUR_WORKERS, Cluster, Node, connect_to, new_user, port_of, post, request, wait_for_value
from checks.script import new_parser, parts_of, side_by_side

ODD = "é<b>\x1b[2J"
SHOWN = "é<b>\\x1b[2J"


def ask(node: Node, method: str, path: str, **headers: str) -> tuple[int, str]:
    status, body = request(node.admin, method, path, None, 60, **headers)
    return status, body.decode()


def find(cluster: Cluster, text: str, **expected: object) -> dict[str, Any]:
    """Waits until the first node lists a connection with these values."""
    def matching() -> list[Any]:
        listed = cluster.nodes[0].report(f"/connections?find={quote(text)}")["connections"]
        return [it for it in listed if expected.items() <= it.items()]

    return dict(wait_for_value(f"a connection {text} with {expected}", matching)[0])


def flood(binary: str) -> str:
    game, game_table = new_user(binary, "game", 'push = ["telemetry.*"]')
    shop, shop_table = new_user(binary, "shop", 'push = ["cart/*"]')
    ops, ops_table = new_user(binary, "ops", "admin = true")
    cluster = Cluster(binary, *FOUR_WORKERS)
    cluster.use_access(game_table + shop_table + ops_table)
    (cluster.folder / "game").write_text(game)
    (cluster.folder / "ops").write_text(ops)
    first, public, last = cluster.nodes
    public.admin_listen = f"0.0.0.0:{port_of(public.admin)}"
    public.flags.append("--insecure")
    with cluster:
        device = connect(public, ODD, password=shop)
        device.publish_all(((f"cart/{n}", b"v" * 100) for n in range(300)), retain=True)
        source = cluster.spawn(["yes", "x" * 1000], stdout=subprocess.PIPE)
        cluster.run("push", "telemetry.debug", "--rate", "200", "--token-file", str(cluster.folder / "game"), stdin=source.stdout)

        def is_named() -> bool:
            rows = [line.split() for line in cluster.output("top", "--once", "--admin", first.admin).splitlines() if line]
            return ("game", "telemetry.debug") in [(row[0], row[-1]) for row in rows]

        def has_all() -> bool:
            device.publish("cart/new", b"x")
            cluster.output("enqueue", "mail", "a job", "--create", "--token-file", cluster.folder / "ops")
            report = first.report("/connections")
            keys, values = ({(it["user"], it["key"]["text"]): it["messages"] for it in report[part]} for part in ("keys", "values"))
            return ({("shop", "cart/new"), ("ops", "mail")} < keys.keys() and values == {("shop", "cart/"): 300}
                    and 140 < keys.get(("game", "telemetry.debug"), 0) < 260
                    and report["users"][0]["user"] == report["connections"][0]["user"] == "game")

        seconds = cluster.wait_for("top names the user and the key", is_named)
        cluster.wait_for("the report has pushes, publishes, jobs and one copy of the values", has_all)
        cluster.wait_for("the name is escaped", lambda: SHOWN in cluster.output("connections", "--user", "shop", "--admin", first.admin))
        assert all("telemetry" not in node.page("/metrics") for node in cluster.nodes)
        for headers in ({}, {"authorization": f"Bearer {shop}"}, {"authorization": "Bearer wrong"}):
            status, text = ask(public, "GET", "/connections", **headers)
            assert status in (401, 403), text
        cluster.wait_for("an admin sees keys", lambda: "telemetry" in ask(public, "GET", "/connections", authorization=f"Bearer {ops}")[1])
        last.send_signal(signal.SIGSTOP)
        cluster.wait_for("the report names the silent node", lambda: first.report("/connections")["silent"] == [last.name])
        find(cluster, ODD, user="shop")
        assert last.name in cluster.output("connections", "close", "0" * 12, "--admin", first.admin, code=69)
    return f"top named it after {seconds:.1f} s"


def openings() -> list[tuple[str, str, bytes]]:
    """The protocol, the expected name and the first bytes of some connections."""
    events = "GET /v1/subscribe?pattern=k HTTP/1.1\r\nhost: localhost\r\nuser-agent: agent\r\n"
    fields = {":method": "POST", ":scheme": "http", ":path": "/broky.v1.Broker/PushStream", "content-type": "application/grpc",
              "broky-name": "50%25%ff"}
    head = "".join(f"\0{len(name):c}{name}{len(value):c}{value}" for name, value in fields.items()).encode()
    http2 = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0" + len(head).to_bytes(3, "big") + b"\1\4\0\0\0\1" + head
    upgrade = (b"GET /mqtt HTTP/1.1\r\nhost: localhost\r\nuser-agent: agent\r\nconnection: upgrade\r\nupgrade: websocket\r\n"
               b"sec-websocket-version: 13\r\nsec-websocket-protocol: mqtt\r\nsec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n")
    return [("http", "agent", f"{events}\r\n".encode()),
            ("http", "a" + "é" * 63, f"{events}broky-name: a{quote('é' * 500)}\r\n\r\n".encode()),
            ("grpc", "50%\ufffd", http2), ("mqtt", "device", connect_packet("device")), ("mqtt-ws", "tab", upgrade)]


def protocols(binary: str) -> str:
    with Cluster(binary, *FOUR_WORKERS) as cluster:
        first, _, last = cluster.nodes
        for protocol, name, opening in openings():
            with connect_to(last.address, 60) as client:
                client.sendall(opening)
                client.recv(1 << 16)
                if protocol == "mqtt-ws":
                    client.sendall(bytes([0x82, 0x80 | len(connect_packet(name)), 0, 0, 0, 0]) + connect_packet(name))
                listed = find(cluster, f":{client.getsockname()[1]}", protocol=protocol, name=name, node=last.name)
                path = f"/connections/{listed['id']}/close"
                equal([ask(first, "GET", path)[0], ask(first, "POST", path, origin="http://foreign.example")[0]], [405, 403])
                equal(post(first.admin, path), (200, {"node": last.name}))
                with suppress(ConnectionResetError):
                    while client.recv(1 << 16):
                        pass
        reader = cluster.spawn([binary, "sub", "own", "--count", "1", "--from", "earliest", "--server", last.address], stdout=subprocess.PIPE)
        cluster.wait_for("the subscriber reads", lambda: "own" in first.page("/subscribers"))
        close = ["connections", "close", find(cluster, "", protocol="plain")["id"], "--admin", first.admin]
        cluster.output(*close)
        assert "no connection has this id" in cluster.output(*close, code=1)
        cluster.push(b"after\n", "own")
        equal(reader.communicate(timeout=60)[0], b"after\n")
        for query in ("limit=1001", "limit=-1", "find=%ff"):
            equal(ask(first, "GET", f"/connections?{query}")[0], 400, query)
        equal(ask(first, "POST", "/connections/x/close")[0], 400)
    return "each connection has its name, and closes"


def main() -> None:
    side_by_side(parts_of((flood, protocols), new_parser(__doc__).parse_args().binary))
