"""The users that people have already: the files of mosquitto, and the tokens of identity providers."""

from __future__ import annotations

import json
import secrets
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import broky
import jwt

from checks.mqtt.wire import (
    CONNACK,
    CONNECT,
    GAPS,
    PUBACK,
    Client,
    Reason,
    connect,
    dial,
    equal,
    field,
    packet,
    resume,
    sessions,
    try_connect,
)
from checks.nodes import FOUR_WORKERS, Cluster, Node, wait_for

DENIED = Reason.NOT_AUTHORIZED
REFUSED = 0x80
SECRET = secrets.token_hex(32)
UUID = "00000000-1111-4222-8333-444444444444"
ACL = """# as Windows saves it
topic read public/#

user hub
topic readwrite #
topic deny home/safe/#

user wall panel
topic read dev/+/state

pattern write dev/%u/#
pattern read client/%c
""".replace("\n", "\r\n")
ACCESS = """
[devices.fleet]
password_file = "passwd"
acl_file = "acl"

[anonymous]
push = ["home/safe/*"]
subscribe = ["home/#"]

[signed.own]
secret_file = "secret"
audience = "own"
push = ["own/{sub}/*"]
groups = ["{org}-*"]

[signed.teams]
secret_file = "secret"
audience = "shared"
require = { azp = "shop", is_anonymous = false, "realm.roles" = ["staff", "boss"] }
push = ["org/{app_metadata.org}/*", "team/{teams}/*"]

[mqtt]
drop_denied = true
"""


def set_password(folder: Path, name: str, *flags: str) -> None:
    """Changes the file in place, as an operator does."""
    subprocess.run(["mosquitto_passwd", *flags, "-b", folder / "passwd", name, f"key of {name}"], check=True)


def log_in(node: Node, name: str, client_id: str = "", **options: object) -> Client:
    return connect(node, client_id, name=name, password=f"key of {name}", **options)


def takes_hub(node: Node) -> bool:
    return try_connect(node, name="hub", password="key of hub") == Reason.SUCCESS


def check_rules(cluster: Cluster) -> None:
    first, second, third = cluster.nodes
    for name, password in (("hub", "key of pump"), ("nobody", "key of nobody"), ("plain", "text")):
        equal(try_connect(first, name=name, password=password), Reason.BAD_PASSWORD, name)
    hub = log_in(first, "hub").subscribe("#")
    log_in(second, "wall panel", "panel", expiry=600).subscribe("#", GAPS).disconnect()
    pump = log_in(third, "pump")
    equal([pump.try_publish(topic, b"1") for topic in ("dev/pump/secret", "dev/hub/state", "dev/pump/state")], [0, DENIED, 0])
    equal(pump.try_subscribe("dev/#"), [REFUSED])
    equal([log_in(third, "+").try_publish(topic) for topic in ("dev/pump/state", "dev/a")], [DENIED, DENIED])
    connect(first).publish("home/safe/code", b"denied")
    equal([hub.try_publish(topic, b"2") for topic in ("home/safe", "client/other", "client/panel")], [DENIED, 0, 0])
    equal({hub.receive().topic for _ in range(4)}, {"dev/pump/secret", "dev/pump/state", "client/other", "client/panel"})
    equal(hub.try_subscribe("$share/g/dev/#", "$share/g/#", "home/safe/+"), [1, REFUSED, REFUSED])
    wait_for("the panel's messages are queued", lambda: sessions(first)["panel"]["queued_messages"] == 2)
    panel = resume(third, "panel", name="wall panel", password="key of wall panel")
    equal(({panel.receive().topic for _ in range(2)}, panel.ping(), hub.ping()), ({"dev/pump/state", "client/panel"}, [], []))
    for words in ("passwd: line 1 is skipped", "acl: line 2:", '"home/#" literally'):
        assert words in first.log_text(), f"the log lacks {words!r}"


def check_dropped(cluster: Cluster) -> None:
    """A client of MQTT 3.1.1 has no reason codes. Its denied publish is acknowledged, and the log has the topic."""
    node = cluster.nodes[1]
    client = dial(node.address, packet(CONNECT, field("MQTT") + b"\x04\x02\0\0" + field("plug")))
    client.expect(CONNACK)
    denied = node.metric("broky_access_denied_total")
    for _ in range(2):
        client.send(packet(0x32, field("discovery/plug") + b"\0\1"))
        equal(client.expect(PUBACK), b"\0\1")
    equal(node.metric("broky_access_denied_total"), denied + 2, "the count")
    assert "discovery/plug" in node.log_text(), "the log lacks the topic"


def check_flood(node: Node) -> None:
    """Wrong passwords for one name stall neither the logins of others nor a connected client."""
    hub = log_in(node, "hub").subscribe("ping")
    with ThreadPoolExecutor(32) as pool:
        wrong = [pool.submit(try_connect, node, name="pump", password=str(number)) for number in range(1000)]
        for _ in range(10):
            log_in(node, "hub").publish("ping", b"1")
            equal(hub.receive().payload, b"1")
    equal({each.result() for each in wrong}, {Reason.BAD_PASSWORD})


def check_removal(cluster: Cluster) -> None:
    """A removed user stores nothing through its wills, and its sessions end."""
    watcher = log_in(cluster.nodes[0], "hub").subscribe("dev/pump/#")
    pumps = [log_in(node, "pump", f"pump-{delay}", expiry=600, will="dev/pump/will", will_delay=delay)
             for delay, node in zip((0, 3, 600), cluster.nodes, strict=True)]
    subprocess.run(["mosquitto_passwd", "-D", cluster.folder / "passwd", "pump"], check=True)
    for pump in pumps:
        pump.rest()
    wait_for("the sessions end", lambda: not any(name.startswith("pump") for name in sessions(cluster.nodes[0])))
    watcher.publish("dev/pump/will", b"from the operator")
    equal(watcher.receive().payload, b"from the operator")
    assert "panel" in sessions(cluster.nodes[0]), "the session of another user has ended"


def may_push(node: Node, key: str, **claims: object) -> bool:
    token = jwt.encode({"sub": UUID, "org": "acme", "exp": time.time() + 600, **claims}, SECRET)
    try:
        with broky.connect(node.address, token=token) as client:
            client.push(key, b"1")
    except broky.Error as error:
        assert error.code in ("DENIED", "UNAUTHENTICATED"), error
        return False
    return True


def check_claims(node: Node) -> None:
    for subject in ("system:serviceaccount:shop:api", f"f:{UUID}:ann", "apple|001234.abcdef.1234", UUID):
        assert may_push(node, f"own/{subject}/x", aud="own", sub=subject, groups=[UUID] * 200), subject
    assert not may_push(node, "own/a/b/x", aud="own", sub="a/b")
    staff = {"aud": "shared", "azp": "shop", "is_anonymous": False, "realm": {"roles": ["user", "staff"]},
             "app_metadata": {"org": "acme"}, "teams": ["red", "blue/x", "*"]}
    keys = ("org/acme/x", "team/red/x", "team/blue/x/y", "team/green/x")
    equal([may_push(node, key, **staff) for key in keys], [True, True, False, False])
    others: list[dict[str, object]] = [{"azp": "other"}, {"is_anonymous": True}, {"is_anonymous": "false"}, {"realm": {}}]
    for other in others:
        assert not may_push(node, "org/acme/x", **staff | other), other


def check(binary: str) -> str:
    cluster = Cluster(binary, *FOUR_WORKERS)
    (cluster.folder / "passwd").write_text("")
    set_password(cluster.folder, "hub", "-H", "sha512")
    for name in ("pump", "wall panel", "+"):
        set_password(cluster.folder, name)
    (cluster.folder / "passwd").write_text("plain:text\n" + (cluster.folder / "passwd").read_text())
    (cluster.folder / "acl").write_text(ACL, encoding="utf-8-sig")
    (cluster.folder / "secret").write_text(SECRET)
    cluster.use_access(ACCESS)
    with cluster:
        for node in cluster.nodes:
            wait_for("the node knows all versions", partial(takes_hub, node))
        check_dropped(cluster)
        check_rules(cluster)
        check_flood(cluster.nodes[0])
        check_claims(cluster.nodes[0])
        check_removal(cluster)
    return "passwords and rules of mosquitto; claims of providers; a removed user leaves no will and no session"


def check_stale_key(binary: str) -> str:
    cluster = Cluster(binary)
    for node in cluster.nodes:
        folder = cluster.folder / f"of-{node.name}"
        folder.mkdir()
        (folder / "secret").write_text(SECRET)
        (folder / "access.toml").write_text('[signed.shop]\nsecret_file = "secret"\n')
        node.flags += ["--access", str(folder / "access.toml")]

    def differing() -> list[str]:
        status = json.loads(cluster.output("status", "--json", "--admin", cluster.admins[0]))
        return [node["name"] for node in status["cluster"]["nodes"] if node.get("access_differs")]

    with cluster:
        equal(differing(), [])
        for name in ("n1", "n2"):
            (cluster.folder / f"of-{name}/secret").write_text(SECRET[::-1])
        wait_for("the status names the node with the old key", lambda: differing() == ["n3"])
    return "the status names a node that trusts a replaced key"


PARTS = {"devices": check, "stale-key": check_stale_key}
