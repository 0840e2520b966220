"""MQTT clients have the users, permissions and limits of all other clients."""

from __future__ import annotations

import hashlib
import secrets
import time

import broky
import jwt

from checks.mqtt.wire import (
    GAPS,
    SECONDS,
    Reason,
    connect,
    connect_packet,
    dial,
    equal,
    numbered,
    publish_packet,
    resume,
    sessions,
    try_connect,
)
from checks.nodes import FOUR_WORKERS, Cluster, Node, wait_for

DENIED = Reason.NOT_AUTHORIZED
REFUSED = 0x80  # for a filter
RATE = 128 << 10
ALLOWANCE_SECONDS = 5  # a signed token is valid for this long after `exp`
SECRET = secrets.token_hex(32)
USERS = {
    "admin": "admin = true",
    "narrow": 'push = ["a/*"]\nsubscribe = ["a/*"]\ngroups = ["team.*"]',
    "wide": 'push = ["*"]\nsubscribe = ["*"]',
    "system": 'push = ["!system/*"]\nsubscribe = ["!system/*"]',
    "demoted": 'subscribe = ["open/*", "secret/*"]',
    "slow": f'push = ["slow"]\nlimit = {{ bytes = "{RATE >> 10}KiB/s", connections = 2 }}',
}
TOKENS = {name: secrets.token_hex(32) for name in USERS}
ACCESS = """
[signed.devices]
secret_file = "secret"
push = ["device/{sub}/*"]
subscribe = ["device/{sub}/*"]
""" + "".join(f'[users.{name}]\ntoken = "sha256:{hashlib.sha256(TOKENS[name].encode()).hexdigest()}"\n{rights}\n'
              for name, rights in USERS.items())


def signed(subject: str, seconds: float = 600) -> str:
    return str(jwt.encode({"sub": subject, "exp": time.time() + seconds - ALLOWANCE_SECONDS}, SECRET))


def check_passwords(node: Node) -> None:
    equal(try_connect(node), DENIED, "no password")
    for password in ("wrong", "line\nbreak", signed("7", -10), signed("7")[:-5]):
        equal(try_connect(node, password=password), Reason.BAD_PASSWORD, password)
    device = connect(node, password=signed("7"))
    equal(device.try_subscribe("device/7/#", "device/8/#", "device/+/x"), [1, REFUSED, REFUSED])

    watcher = connect(node, password=TOKENS["wide"]).subscribe("device/7/will")
    # On a starved host, a short token can expire before the CONNACK.
    for seconds in (2, 8, 32):
        expires_at = time.time() + seconds
        device = dial(node.address, connect_packet(password=signed("7", seconds), will="device/7/will"))
        if device.connack() != Reason.BAD_PASSWORD:
            break
    device.expect_end(Reason.MAXIMUM_CONNECT_TIME)
    assert time.time() > expires_at - 1, "the connection has ended before its token"
    equal(watcher.receive().payload, b"gone")


def check_client_ids(node: Node) -> None:
    passwords = (TOKENS["narrow"], TOKENS["wide"], signed("7"), signed("8"))
    clients = [connect(node, "same", expiry=600, password=password) for password in passwords]
    equal([(client.is_present, client.ping()) for client in clients], [(False, [])] * len(clients))
    resume(node, "same", password=signed("8", 700))
    clients[-1].expect_end(Reason.TAKEN_OVER)


def check_permissions(node: Node) -> None:
    wide = connect(node, password=TOKENS["wide"])
    wide.publish_all([("a", b"denied"), ("a/b", b"value")], retain=True)
    for expiry in (0, 600):
        narrow = connect(node, "narrow", expiry=expiry, password=TOKENS["narrow"], will="a/will")
        equal(narrow.try_subscribe("a/#", "a/+/c", "a", "#", "+/b"), [1, 1, REFUSED, REFUSED, REFUSED])
        equal(narrow.receive().payload, b"value")
        wide.publish("a", b"denied")
        equal([narrow.try_publish(topic, b"live") for topic in ("a", "b/c", "a/b")], [DENIED, DENIED, 0])
        equal(narrow.receive().payload, b"live")
        equal(narrow.try_subscribe("$share/team/a/jobs/+", "$share/other/a/+", "$share/team/b/+", "$share/team/a/#"),
              [1, REFUSED, REFUSED, REFUSED])
        equal(narrow.ping(), [])
        narrow.disconnect()
    equal(try_connect(node, password=TOKENS["narrow"], will="b/will"), DENIED, "a will")
    equal([wide.try_publish(topic) for topic in ("$SYS/x", "$share/x/y", GAPS)], [DENIED] * 3)
    wide.send(publish_packet(GAPS, qos=0))
    wide.expect_end(DENIED)


def check_records(node: Node) -> None:
    """The records of sessions hold the messages of all users."""
    with broky.connect(node.address, token=TOKENS["admin"]) as python:
        key = python.values("!system/mqtt/*")[0].key
    for user in ("wide", "system"):
        client = connect(node, password=TOKENS[user])
        equal(client.try_subscribe(key, "!system/mqtt/#", "!system/#", "!system/+/+/+/+"), [REFUSED] * 4, user)
        equal(client.try_publish(key), DENIED, user)
        with broky.connect(node.address, token=TOKENS[user]) as python:
            try:
                raise AssertionError(f"{user} reads {python.values(key)}")
            except broky.SubscribeError as error:
                equal(error.code, "DENIED")
    for user, filters in {"wide": ["#", "+/mqtt/#"], "admin": ["#", "!system/mqtt/#"]}.items():
        client = connect(node, password=TOKENS[user]).subscribe(*filters)
        connect(node, "recorded", expiry=600, password=TOKENS[user]).publish("last", b"")
        while (topic := client.receive().topic) != "last":
            assert not topic.startswith("!"), f"{user} gets {topic}"


def check_withdrawal(cluster: Cluster, node: Node) -> None:
    """The session has a forbidden message in flight, and nine in its queue."""
    wide = connect(node, password=TOKENS["wide"])
    client = connect(node, "demoted", expiry=600, password=TOKENS["demoted"], receive_max=1).subscribe("open/+", "secret/+", GAPS)
    wide.publish("secret/1", *[b"-1"] * 10)
    client.receive(acks=False)
    wide.publish("open/1", *numbered(5))
    wait_for("the messages are queued", lambda: sessions(node)["demoted"]["queued_messages"] == 14)
    draft = cluster.folder / "access.new"
    draft.write_text(ACCESS.replace(', "secret/*"', ""))
    draft.replace(cluster.folder / "access.toml")
    client.rest()
    client = resume(node, "demoted", password=TOKENS["demoted"])
    equal(client.account_for(15), (list(range(5)), {"denied": 10}))
    wide.publish("secret/1", b"denied")
    wide.publish("open/1", b"allowed")
    equal((client.receive().payload, sessions(node)["demoted"]["filters"], client.ping()), (b"allowed", 2, []))


def check_limits(node: Node) -> float:
    """Returns the rate of two connections together."""
    clients = [connect(node, password=TOKENS["slow"]) for _ in range(2)]
    equal(try_connect(node, password=TOKENS["slow"]), Reason.BUSY, "a third connection")
    begun = time.monotonic()
    for client in 8 * clients:
        client.publish("slow", *numbered(16, RATE // 128))
    seconds = time.monotonic() - begun
    # A tenth of a second is free, and the last read of each connection delays no publish.
    assert 1.6 < seconds < SECONDS, f"the bytes of 2 s took {seconds:.2f} s"
    clients.pop().disconnect()
    wait_for("a closed connection frees its place", lambda: try_connect(node, password=TOKENS["slow"]) == Reason.SUCCESS)
    return 2 * RATE / seconds


def check(binary: str) -> str:
    cluster = Cluster(binary, *FOUR_WORKERS, size=1)
    [node] = cluster.nodes
    (cluster.folder / "secret").write_text(SECRET)
    cluster.use_access(ACCESS)
    with cluster:
        check_passwords(node)
        check_client_ids(node)
        check_permissions(node)
        check_records(node)
        check_withdrawal(cluster, node)
        rate = check_limits(node)
        assert not any(token in node.log_text() for token in TOKENS.values()), "the log has a token"
    return f"tokens, client ids and permissions hold; {rate / 1024:.0f} KiB/s at a limit of {RATE >> 10}"


PARTS = {"users": check}
