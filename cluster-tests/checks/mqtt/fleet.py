"""The needs of a fleet: its operator, its shared subscriptions, its order, its wills, and its old or slow devices."""

from __future__ import annotations

import ctypes
import json
import socket
import struct
import time
from collections import Counter
from http.client import HTTPConnection

from checks.mqtt.limits import MEMORY, MIB, peak, watched_node
from checks.mqtt.wire import (
    CONNACK,
    CONNECT,
    GAPS,
    PUBACK,
    SECONDS,
    SUBACK,
    UNSUBACK,
    Client,
    Reason,
    connect,
    connect_packet,
    dial,
    equal,
    field,
    numbered,
    packet,
    publish_packet,
    resume,
    sessions,
    subscribe_packet,
    try_connect,
    unsubscribe_packet,
)
from checks.nodes import FOUR_WORKERS, Cluster, Node, wait_for

ATTACH_FILTER, DETACH_FILTER = 26, 27
RADIO_GAP_SECONDS = 48  # longer than the node waits for a client with a short keep-alive


def groups_of(node: Node) -> dict[str, int]:
    """The backlog of each shared subscription, by its name."""
    return {group["name"].partition(".")[0]: group["backlog_messages"] for group in node.report("/groups")["groups"]}


def check_operator(cluster: Cluster) -> None:
    first, second, third = cluster.nodes

    def run(*arguments: str, code: int = 0) -> str:
        return cluster.output("mqtt", *arguments, "--admin", third.admin, code=code)

    watcher = connect(first).subscribe("will")
    for number in range(20):
        connect(second, f"app-{number}", expiry=600).subscribe("news/#", "$share/apps/job").disconnect()
    lamp = connect(second, "lamp", expiry=600, will="will").subscribe("lamp/+")
    clean = connect(first, "clean")
    wait_for("the apps are offline", lambda: json.loads(run("--prefix", "app-1", "--offline-for", "1s", "--json"))["selected"] == 11)
    equal(json.loads(run("--offline-for", "1h", "--json"))["selected"], 0)
    assert "lamp/+" in run("show", "lamp") and "offline for" in run("show", "app-3")
    assert "no session" in run("show", "app", code=1) and "--prefix" in run("delete", code=2)
    for query in ("", "?prefix=", "?prefx=app", "?prefix=app&offline_seconds=1d"):
        connection = HTTPConnection(third.admin, timeout=SECONDS)
        connection.request("POST", f"/mqtt/sessions/delete{query}")
        equal(connection.getresponse().status, 400, query)

    equal(run("disconnect", "lamp"), "disconnected 1 session\n")
    lamp.expect_end(Reason.ADMINISTRATIVE_ACTION)
    equal(watcher.receive().payload, b"gone")
    lamp = resume(first, "lamp")
    for name, client in (("lamp", lamp), ("clean", clean)):
        equal(run("delete", name), "deleted 1 session\n")
        client.expect_end(Reason.ADMINISTRATIVE_ACTION)
    assert not connect(first, "lamp", expiry=1).is_present, "the deleted session is present"
    equal(run("delete", "--prefix", "app-"), "deleted 20 sessions\n")
    wait_for("the sessions end, and their group", lambda: len(sessions(first)) == 1 and "apps" not in groups_of(first))


def check_shared(cluster: Cluster) -> None:
    """A group stores only the topics of its filter, and ends with its last subscription."""
    first, second, _ = cluster.nodes
    connect(first, "away", expiry=600).subscribe("$share/doors/door/+").disconnect()
    leaver = connect(second, "leaver", expiry=600).subscribe("$share/doors/door/+")
    leaver.send(unsubscribe_packet("$share/doors/door/+"))
    leaver.expect(UNSUBACK)
    publisher = connect(first)
    publisher.publish_all((f"door/{n}{tail}", b"%d" % n) for n in range(100) for tail in ("/camera", ""))
    wait_for("the group has the events", lambda: groups_of(first).get("doors") == 100)
    away = resume(second, "away")
    equal(sorted(away.payloads(100)), sorted(numbered(100)))
    cluster.wait_for_group(first.report("/groups")["groups"][0]["name"], "it has had no picture", acked_messages=100, backlog_messages=0)
    away.send(unsubscribe_packet("$share/doors/door/+"))
    wait_for("the group ends", lambda: "doors" not in groups_of(first))


def check_order(cluster: Cluster) -> None:
    host = connect(cluster.nodes[0]).subscribe("spBv1.0/#", "plant/#")
    edge = connect(cluster.nodes[1])
    for number in range(50):
        for topics in ([f"spBv1.0/g/{kind}/e{number}{tail}" for kind, tail in (("NBIRTH", ""), ("DBIRTH", "/d"), ("DDATA", "/d"))],
                       [f"plant/{number}/{kind}" for kind in ("birth", "config", "data")]):
            edge.send(b"".join(publish_packet(topic, qos=0) for topic in topics))
            equal([host.receive().topic for _ in topics], topics, "the order")


def check_values(cluster: Cluster) -> None:
    """Each SUBSCRIBE brings the values, whatever follows it."""
    connect(cluster.nodes[0]).publish_all(((f"state/{n}", b"on") for n in range(600)), retain=True)
    for expiry in (0, 1):
        for second, copies in ((unsubscribe_packet("state/#"), 1), (subscribe_packet("state/#"), 2)):
            client = connect(cluster.nodes[1], expiry=expiry)
            client.send(subscribe_packet("state/#") + second)
            topics: Counter[str] = Counter()
            while topics.total() < 600 * copies:
                if client.messages:
                    topics[client.receive().topic] += 1
                else:
                    assert client.read(), "the connection has ended"
            equal(set(topics.values()), {copies}, "the copies of each value")


def check_figures(cluster: Cluster) -> None:
    node = cluster.nodes[2]
    others = [connect(node) for _ in range(8)]
    others[0].publish("counted", *numbered(5))
    client = connect(node).subscribe("$SYS/#")
    figures = {message.topic.removeprefix("$SYS/broker/"): message.payload.decode() for message in (client.receive() for _ in range(7))}
    assert figures["version"].startswith("broky version ") and figures["uptime"].endswith(" seconds"), figures
    assert int(figures["clients/connected"]) >= len(others) and int(figures["messages/received"]) >= 5, figures


def check(binary: str) -> str:
    with Cluster(binary, *FOUR_WORKERS, "--mqtt-order", "plant/+/#") as cluster:
        for part in (check_operator, check_shared, check_order, check_values, check_figures):
            part(cluster)
    return "an operator ends sessions; groups end with their subscriptions; order across topics; values for each SUBSCRIBE; $SYS"


def check_patience(binary: str) -> str:
    """A device without radio, one that sends its CONNECT late, and one with MQTT 3.1."""
    with Cluster(binary, *FOUR_WORKERS, size=1) as cluster:
        [node] = cluster.nodes
        service = connect(node).subscribe("tracker/state")
        tracker = connect(node, will="tracker/state", keep_alive=1200).subscribe("tracker/command")
        drop_all = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))
        tracker.socket.setsockopt(socket.SOL_SOCKET, ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(drop_all)))
        service.publish("tracker/command", b"report")
        back_at = time.monotonic() + RADIO_GAP_SECONDS

        late = Client(node.address)
        time.sleep(9)
        late.send(connect_packet())
        equal(late.connack(), Reason.SUCCESS, "a late CONNECT")
        for _ in range(2):
            old = dial(node.address, packet(CONNECT, field("MQIsdp") + b"\x03\0\0\0" + field("old")))
            equal(old.expect(CONNACK), b"\0\0", "the CONNACK of MQTT 3.1")
            old.send(packet(0x8A, b"\0\1" + field("a") + b"\1"))
            equal(old.expect(SUBACK), b"\0\1\1", "the SUBACK for a repeated SUBSCRIBE")

        time.sleep(max(0, back_at - time.monotonic()))
        equal(service.ping(), [], "wills")
        tracker.socket.setsockopt(socket.SOL_SOCKET, DETACH_FILTER, 0)
        tracker.send(publish_packet("tracker/state", b"back", qos=0))
        equal(service.receive().payload, b"back")
    return f"a keep-alive outlasts {RADIO_GAP_SECONDS} s without radio; a CONNECT after 9 s; MQTT 3.1"


def check_abandoned(binary: str) -> str:
    """Abandoned sessions fill a node. Clean clients still subscribe, and a lower limit ends the old sessions."""
    with Cluster(binary, "--workers", "4", "--memory", f"{MEMORY // MIB}MiB", "--save-on-stop", size=1, has_data=True) as cluster:
        [node] = cluster.nodes
        reasons: Counter[int] = Counter()
        while reasons[Reason.QUOTA_EXCEEDED] < 100:
            name = f"app-{reasons.total()}"
            client = dial(node.address, connect_packet(name, expiry=86_400))
            reasons[reason := client.connack()] += 1
            if reason == Reason.SUCCESS:
                client.try_subscribe(*(f"{name}/room/{room}" for room in range(10)))
        for _ in range(20):
            connect(node).subscribe("alarm", "other/alarm")
        node.stop()
        node.flags += ["--mqtt-session-max", "1s"]
        node.start()
        cluster.wait_until_ready()
        wait_for("a new session fits", lambda: try_connect(node, "new", expiry=1) == Reason.SUCCESS)
        wait_for("the old sessions end", lambda: node.metric("broky_mqtt_persistent_sessions") == 0)
    return f"{reasons[Reason.SUCCESS]} abandoned sessions lock no clean client out, and a lower --mqtt-session-max ends them"


def check_full_values(binary: str) -> str:
    with watched_node(binary) as node:
        devices = [connect(node, will=f"state/{n}", retains_will=True) for n in range(20)]
        filler = connect(node)
        for size in (100_000, 1000, 1):
            for number in range(10_000):
                filler.send(publish_packet(f"other/{size}/{number}", bytes(size), retain=True))
                if filler.reason(PUBACK) == Reason.QUOTA_EXCEEDED:
                    break
        monitor = connect(node).subscribe("state/+")
        for device in devices:
            device.socket.close()
        equal(monitor.payloads(len(devices)), [b"gone"] * len(devices), "the wills")
        unretained = node.metric("broky_mqtt_unretained_wills_total")
        assert unretained and "is not retained" in node.log_text(), unretained
        return f"{len(devices)} wills arrive with full values, and {unretained:.0f} are reported as not retained"


def check_flood(binary: str) -> str:
    """A broadcast that exceeds the memory. Its receivers lose its oldest messages, and a short queue loses none."""
    with watched_node(binary) as node:
        names = [f"device-{n}" for n in range(200)]
        for name, topic in [*((name, "update") for name in names), ("short", "meter")]:
            connect(node, name, expiry=600).subscribe(topic, GAPS).disconnect()
        publisher = connect(node)
        publisher.publish("meter", *numbered(100, 2000))
        count = 2 * MEMORY // 100_000
        # On a starved host, a faster publisher could fill this small log before the hosts have read it.
        pacers = [connect(node, expiry=1).subscribe("update") for _ in range(8)]
        for payload in numbered(count, 100_000):
            publisher.publish("update", payload)
            equal([pacer.receive().payload for pacer in pacers], [payload] * len(pacers), "the messages of connected devices")
        equal(resume(node, "short").account_for(100), (list(range(100)), {}))
        kept = []
        for name in names[::40]:
            numbers, losses = resume(node, name).account_for(count)
            assert numbers and numbers[-1] == count - 1 and losses.keys() == {"memory_full"}, losses
            kept.append(len(numbers))
        return f"sessions keep the newest {min(kept)} to {max(kept)} of {count} messages, and learn of the others; {peak(node)}"


PARTS = {"fleet": check, "patience": check_patience, "abandoned": check_abandoned, "full-values": check_full_values, "flood": check_flood}
