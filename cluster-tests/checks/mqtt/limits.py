"""Full queues and full memory. Each loss is reported, other clients continue, and the node stays within its memory."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from checks.mqtt.wire import (
    DISCONNECT,
    GAPS,
    PUBACK,
    WINDOW,
    Client,
    Reason,
    connect,
    connect_packet,
    dial,
    equal,
    numbered,
    packet,
    publish_packet,
    resume,
    sessions,
    sized,
    try_connect,
)
from checks.nodes import MIB, Cluster, Node, wait_for
from checks.script import beside

MEMORY = 32 * MIB
RESIDENT_MAX = MEMORY + 150 * MIB  # the margin for containers in docs/sizing.md
QUEUE_MAX = MIB
FILTERS_MAX = 4096
TURNS = 20


@contextmanager
def watched_node(binary: str, *flags: str) -> Iterator[Node]:
    """A small node with two bystanders, which exchange messages all the time. One has a persistent session."""

    def converse(clients: list[Client], ends: threading.Event) -> None:
        count = 0
        is_last = False
        while not is_last:
            is_last = ends.wait(0.05)
            count += 1
            clients[count % 2].publish("bystanders", b"%d" % count)
            equal([client.receive().payload for client in clients], [b"%d" % count] * 2, "the bystanders")

    with Cluster(binary, "--workers", "4", "--memory", f"{MEMORY // MIB}MiB", *flags, size=1) as cluster:
        [node] = cluster.nodes
        with beside(partial(converse, [connect(node, expiry=expiry).subscribe("bystanders", GAPS) for expiry in (0, 600)])):
            yield node
        assert node.memory_bytes("VmHWM") <= RESIDENT_MAX, peak(node)


def peak(node: Node) -> str:
    return f"at most {node.memory_bytes('VmHWM') // MIB} of {RESIDENT_MAX // MIB} MiB resident"


def check_offline(binary: str) -> str:
    with watched_node(binary, "--mqtt-queue-max", f"{QUEUE_MAX // MIB}MiB", "--vbuckets", "16") as node:
        publisher = connect(node)
        for name in ("kept", "full"):
            connect(node, name, expiry=600).subscribe(f"{name}/#", GAPS).disconnect()
        publisher.publish("full/1", *numbered(3000, 1000))
        kept = numbered(25 * TURNS, 1000)
        noise = bytes(MEMORY // 256)
        for turn in range(TURNS):
            publisher.publish("kept/1", *kept[25 * turn:25 * (turn + 1)])
            publisher.publish_all((f"noise/{n}", noise) for n in range(256))
        equal(resume(node, "kept").account_for(len(kept)), (list(range(len(kept))), {}))

        numbers, losses = resume(node, "full").account_for(3000)
        equal(numbers, list(range(losses["queue_full"], 3000)), "the newest messages")
        assert QUEUE_MAX / 1400 < len(numbers) < QUEUE_MAX / 1000, f"the queue has held {len(numbers)} messages"
        equal(node.metric("broky_mqtt_lost_messages_total"), losses["queue_full"], "the metric")

        small = connect(node, packet_max=100).subscribe("large", GAPS)
        publisher.publish("large", b"0".ljust(100), b"1")
        equal(small.account_for(2), ([1], {"too_large": 1}))
        return f"a queue outlasts {TURNS} times --memory; a full one has {len(numbers)} messages and {dict(losses)}; {peak(node)}"


def check_burst(binary: str) -> str:
    """Subscribers that pause at a node with its default settings."""
    with Cluster(binary, "--workers", "1", size=1) as cluster:
        [node] = cluster.nodes
        payloads = numbered(3000, 10_000)
        for expiry in (0, 600):
            client = connect(node, expiry=expiry).subscribe("burst", GAPS)
            connect(node).publish("burst", *payloads)
            equal(client.account_for(len(payloads))[1], {}, "the losses")
            client.disconnect()
        return "a paused subscriber gets all of 30 MB"


def check_greedy(binary: str) -> str:
    """One session is offered more than the room for queues. Sessions at other workers still find room."""
    with watched_node(binary) as node:
        names = [f"modest-{n}" for n in range(3)]
        for name in ("greedy", *names):
            connect(node, name, expiry=600).subscribe(name, GAPS).disconnect()
        publisher = connect(node)

        def has_read(count: int) -> bool:
            session = sessions(node)["greedy"]
            return bool(session["queued_messages"] + session["unreported_losses"] == count)

        # The log is small, and would evict the messages of a publisher that runs ahead.
        payloads = numbered(2000, 10_000)
        for end in range(100, len(payloads) + 1, 100):
            publisher.publish("greedy", *payloads[end - 100:end])
            wait_for("the session's node has read the messages", partial(has_read, end))
        for name in names:
            publisher.publish(name, *numbered(60, 10_000))
        for name in names:
            equal(resume(node, name).account_for(60)[1], {}, f"the losses of {name}")
        numbers, losses = resume(node, "greedy").account_for(2000)
        equal(numbers, list(range(losses["memory_full"], 2000)), "the newest messages")
        return f"the long queue keeps {len(numbers)} messages, and the short ones all; {peak(node)}"


def check_stalled(binary: str) -> str:
    """Clients that never read or never acknowledge. Their messages together exceed the bound of the process."""
    with watched_node(binary) as node:
        publisher = connect(node)
        clients = {f"stalled/{qos}/{expiry}": connect(node, expiry=expiry).subscribe(f"stalled/{qos}/{expiry}", GAPS, qos=qos)
                   for qos in (0, 1) for expiry in (0, 600)}
        silent = connect(node, "silent", expiry=600).subscribe("silent")
        publisher.publish("silent", *numbered(WINDOW + 10))
        for _ in range(WINDOW):
            silent.receive(acks=False)
        wait_for("further messages wait", lambda: sessions(node)["silent"]["queued_messages"] == 10)
        equal(silent.ping(), [], "messages beyond the window")

        payloads = numbered(800, 64 << 10)
        publisher.publish_all((topic, payload) for payload in payloads for topic in clients)
        losses = sum((client.account_for(len(payloads))[1] for client in clients.values()), Counter[str]())
        equal(resume(node, "silent").payloads(WINDOW + 10), numbered(WINDOW + 10), "the short queue")
        return f"each message arrives or is reported: {dict(losses)}; {peak(node)}"


def check_unacknowledged(binary: str) -> str:
    """The messages in flight exceed the memory of sessions. A dropped copy is a loss only if the client needs it again."""
    with watched_node(binary) as node:
        publisher = connect(node)
        clients = {name: connect(node, name, expiry=600).subscribe(name, GAPS) for name in map(str, range(40))}
        in_flight = {}
        for name, client in clients.items():
            publisher.publish(name, *numbered(1, MIB // 2))
            in_flight[name] = client.receive(acks=False)
        lost = 0
        for name, client in clients.items():
            if int(name) % 2:
                client.step(PUBACK, in_flight[name].id)
                equal(client.ping(), [], "notices for a message that has arrived")
            else:
                lost += resume(node, name).account_for(1)[1]["memory_full"]
        assert lost, "the node has kept all copies"
        assert "mqtt_memory" in node.page("/status"), "the status lacks the losses"
        return f"{lost} of 20 resends are reported as lost, and no acknowledged message is; {peak(node)}"


def check_values(binary: str) -> str:
    """Clients that stop in the middle of their retained values."""
    with watched_node(binary) as node:
        values = numbered(3000, 1000)
        connect(node).publish_all(((f"value/{n}", value) for n, value in enumerate(values)), retain=True)
        stalled = [connect(node, receive_max=1 if n % 175 else 20, expiry=600 * (n % 10 == 0)).subscribe("value/#", GAPS) for n in range(700)]
        for client in stalled:
            client.messages.appendleft(client.receive(acks=False))
        stalled[0].subscribe("other")
        for client in [connect(node).subscribe("value/#", GAPS), *stalled[::175]]:
            payloads = []
            for _ in values:
                message = client.receive()
                assert message.topic != GAPS, f"a notice instead of a value: {message.payload!r}"
                payloads.append(message.payload)
            equal(sorted(payloads), sorted(values), "the values")
            equal(client.ping(), [], "further messages")
        return f"{len(stalled)} stalled clients cost no client a value; {peak(node)}"


def check_expiry(binary: str) -> str:
    with watched_node(binary, "--mqtt-queue-max", f"{QUEUE_MAX // MIB}MiB") as node:
        for name, seconds in (("raised", 600), ("brief", 1)):
            client = connect(node, name, expiry=1).subscribe(f"$share/{name}/job")
            client.send(packet(DISCONNECT, b"\0" + sized(b"\x11" + seconds.to_bytes(4, "big"))))
            client.rest()
        publisher = connect(node)
        publisher.publish("job", b"job")
        connect(node, "away", expiry=600).subscribe("news", GAPS).disconnect()
        publisher.publish("news", b"lasting")
        for _ in range(2):
            publisher.send(publish_packet("news", bytes(QUEUE_MAX * 2 // 3), properties=b"\x02\0\0\0\x01"))
            equal(publisher.reason(PUBACK), Reason.SUCCESS)
            time.sleep(1.5)  # The message expires after one second.
        equal(resume(node, "away").payloads(1), [b"lasting"])
        wait_for("the group of the expired session ends", lambda: "brief." not in node.page("/groups"))
        assert "raised." in node.page("/groups"), "a group ends before its session"
        equal(resume(node, "raised").payloads(1), [b"job"])
        return "expired messages displace no other, and a DISCONNECT prolongs a shared subscription"


def check_filters(node: Node) -> None:
    filters = [f"{n}/+" for n in range(FILTERS_MAX + 1000)]
    for expiry in (600, 0):
        client = connect(node, "filters", expiry=expiry)
        equal(Counter(client.try_subscribe(*filters)), {1: FILTERS_MAX, Reason.QUOTA_EXCEEDED: 1000}, "SUBACK")
        client.publish(f"{FILTERS_MAX}/x", b"refused")
        client.publish(f"{FILTERS_MAX - 1}/x", b"granted")
        equal(client.receive().payload, b"granted")
        client.disconnect()


def check_crowd(binary: str) -> str:
    with watched_node(binary) as node:
        check_filters(node)
        accepted: list[str] = []
        reasons: Counter[int] = Counter()
        while reasons[Reason.QUOTA_EXCEEDED] < 100:
            assert len(accepted) < MEMORY / 3 / 1024, f"the node accepts {len(accepted)} sessions"
            # Long client ids fill the memory with fewer connections.
            names = [f"{sum(reasons.values()) + n:0256}" for n in range(100)]
            for name, client in [(name, dial(node.address, connect_packet(name, expiry=600))) for name in names]:
                reason = client.connack()
                assert reason in (Reason.SUCCESS, Reason.QUOTA_EXCEEDED), f"the CONNACK has {reason:#x}"
                reasons[reason] += 1
                accepted += [name] * (reason == Reason.SUCCESS)
        assert len(accepted) > 1000, f"the node accepts only {len(accepted)} sessions"
        resume(node, accepted[0])
        # A full node accepts clean sessions. Each one ends the persistent session with its client id.
        for name in accepted[:500]:
            connect(node, name).disconnect()
        wait_for("ended sessions free their memory", lambda: try_connect(node, "late", expiry=600) == Reason.SUCCESS)
        return f"{FILTERS_MAX} filters and {len(accepted)} sessions fit, and further ones are refused; {peak(node)}"


PARTS = {"offline": check_offline, "stalled": check_stalled, "unacknowledged": check_unacknowledged, "values": check_values,
         "burst": check_burst, "greedy": check_greedy, "expiry": check_expiry, "crowd": check_crowd}
