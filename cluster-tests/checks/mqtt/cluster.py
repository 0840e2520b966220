"""MQTT on five nodes. With three copies, a client's connection, its session and its messages are mostly on different nodes."""

from __future__ import annotations

import time
from collections import Counter

from checks.mqtt.wire import (
    GAPS,
    PUBACK,
    PUBCOMP,
    PUBREC,
    PUBREL,
    Client,
    Reason,
    connect,
    equal,
    numbered,
    publish_packet,
    resume,
    sessions,
)
from checks.nodes import Cluster, wait_for

VALUES = 20_000
RECEIVE_MAX = 20
JOBS = 300
IDLE_SECONDS = 5  # of a group of clean sessions
DEVICES = 30


def check_shared(cluster: Cluster) -> None:
    nodes = cluster.nodes
    publisher = connect(nodes[0])
    members = [connect(node, f"member-{n}", expiry=n, receive_max=5).subscribe("$share/team/jobs/+")
               for n, node in enumerate(nodes[1:4])]
    # The group's pattern also covers this topic, but the filter does not match it.
    publisher.publish("jobs/too/deep", b"-1")
    publisher.publish_all((f"jobs/{n}", payload) for n, payload in enumerate(numbered(JOBS)))
    leaver = members.pop()
    leaver.receive(acks=False)
    done: dict[Client, list[int]] = {member: [] for member in members}

    def work() -> int:
        for member, jobs in done.items():
            for message in member.ping():
                member.step(PUBACK, message.id)
                jobs.append(int(message.payload))
        return sum(map(len, done.values()))

    wait_for("the members get the free jobs", lambda: work() >= JOBS - 5, pause=0.005)
    leaver.socket.close()
    # The group's ack deadline would return the jobs after 30 s.
    wait_for("the members get the jobs of the one that has left", lambda: work() >= JOBS, 20)
    [name] = [group["name"] for group in nodes[0].report("/groups")["groups"]]
    cluster.wait_for_group(name, "the group has all acknowledgements", acked_messages=JOBS)
    work()
    equal(sorted(job for jobs in done.values() for job in jobs), list(range(JOBS)), "the jobs")
    assert all(done.values()), "a member got no job"
    # The second member's session lasts for one second.
    assert seconds_until_group_ends(cluster, members) >= 1, "the group has ended before its last subscription"
    clean = connect(nodes[1]).subscribe("$share/team/jobs/+")
    assert seconds_until_group_ends(cluster, [clean]) >= IDLE_SECONDS, "the group has ended before its idle time"


def seconds_until_group_ends(cluster: Cluster, members: list[Client]) -> float:
    left_at = time.monotonic()
    for member in members:
        member.disconnect()
    cluster.wait_for("the idle group ends", lambda: not cluster.nodes[0].report("/groups")["groups"])
    return time.monotonic() - left_at


def check_values(cluster: Cluster) -> None:
    """The values need a hundred times `--mqtt-queue-max`."""
    values = {f"value/{n}": payload for n, payload in enumerate(numbered(VALUES))}
    publisher = connect(cluster.nodes[0])
    publisher.publish_all(values.items(), retain=True)
    for node, expiry in zip(cluster.nodes[1:], (0, 600)):
        client = connect(node, "values", expiry=expiry, receive_max=RECEIVE_MAX).subscribe("value/+", GAPS)
        publisher.publish("value/7", b"newer")
        got = [client.receive(acks=False) for _ in range(RECEIVE_MAX)]
        equal(client.ping(), [], "messages beyond the Receive Maximum")
        for message in got:
            client.step(PUBACK, message.id)
        got += [client.receive() for _ in range(VALUES + 1 - RECEIVE_MAX)]
        equal({(it.topic, it.payload) for it in got if it.is_retained} ^ values.items(), set(), "wrong or missing values")
        equal([it.payload for it in got if it.topic == "value/7"], [b"7", b"newer"])
        client.disconnect()


def check_kill(cluster: Cluster) -> None:
    """Kills the node that hosts the most sessions. Each device has a message in flight, and others in its queue."""
    homes = {f"device-{n}": cluster.nodes[n % len(cluster.nodes)] for n in range(DEVICES)}
    devices = {name: connect(node, name, expiry=600, will=f"will/{name}", receive_max=1).subscribe("orders", GAPS)
               for name, node in homes.items()}
    hosts = Counter(it["node"] for name, it in sessions(cluster.nodes[0]).items() if name in homes and it["node"] != homes[name].name)
    *others, victim = sorted(cluster.nodes, key=lambda node: hosts[node.name])
    watchers = [connect(node, expiry=600 * (n % 2)).subscribe("will/+") for n, node in enumerate(others)]
    publisher = connect(others[0])
    orders = numbered(10)
    publisher.publish("orders", *orders[:5])
    in_flight = {name: device.receive(acks=False) for name, device in devices.items()}
    till = connect(victim, "till", expiry=600)
    ledger = connect(others[1]).subscribe("sales")
    sale = publish_packet("sales", b"once", qos=2)
    till.send(sale)
    equal(till.reason(PUBREC), 0)

    cluster.wait_until_may_stop(victim)
    victim.kill()
    publisher.publish("orders", *orders[5:])
    orphans = sorted(name for name, node in homes.items() if node is victim)
    for watcher in watchers:
        equal(sorted(watcher.receive().topic for _ in orphans), [f"will/{name}" for name in orphans], "the wills")
    for n, name in enumerate(orphans):
        devices[name] = resume(others[n % len(others)], name)
        equal(devices[name].receive(acks=False), in_flight[name]._replace(is_repeat=True), name)
    for name, device in devices.items():
        device.step(PUBACK, in_flight[name].id)
        equal(device.payloads(9), orders[1:], name)
    till = resume(others[2], "till")
    till.send(bytes([sale[0] | 8]) + sale[1:])
    equal(till.reason(PUBREC), 0)
    till.step(PUBREL, 1)
    equal(till.reason(PUBCOMP), 0)
    till.publish("sales", b"last")
    equal(ledger.payloads(2), [b"once", b"last"], "a repeated publish with QoS 2")

    cluster.start()
    cluster.wait_until_may_stop(victim)
    publisher.publish("orders", b"last")
    for name, device in devices.items():
        equal(device.receive().payload, b"last", name)
        device.disconnect()
    equal([message for watcher in watchers for message in watcher.ping()], [], "further wills")


def check_stop(cluster: Cluster) -> None:
    """Stops all nodes at once."""
    nodes = cluster.nodes
    for node in nodes:
        cluster.wait_until_may_stop(node)
    connect(nodes[0], "offline", expiry=600).subscribe("saved", GAPS).disconnect()
    clients = [connect(node, node.name, expiry=600, will=f"stopped/{node.name}").subscribe("saved", GAPS) for node in nodes]
    connect(nodes[0], "mourner", expiry=600).subscribe("stopped/+").disconnect()
    payloads = numbered(51)
    connect(nodes[1]).publish("saved", *payloads[:-1])
    for node in nodes:
        node.process.terminate()
    for client in clients:
        client.expect_end(Reason.SHUTTING_DOWN)
    for node in nodes:
        node.wait_for_end()
    cluster.start()
    connect(nodes[2]).publish("saved", payloads[-1])
    mourner = resume(nodes[4], "mourner")
    for name in ("offline", *(node.name for node in nodes)):
        equal(resume(nodes[3], name).payloads(len(payloads)), payloads, name)
    equal(sorted(mourner.receive().topic for _ in nodes), [f"stopped/{node.name}" for node in nodes], "the wills")
    equal(mourner.ping(), [], "further wills")


def five_nodes(binary: str) -> Cluster:
    return Cluster(binary, "--workers", "4", "--memory", "128MiB", "--mqtt-queue-max", "64KiB", "--save-on-stop", size=5, has_data=True)


def check_delivery(binary: str) -> str:
    with five_nodes(binary) as cluster:
        cluster.wait_until_may_stop(cluster.nodes[0])
        check_shared(cluster)
        check_values(cluster)
    return f"a shared subscription gets {JOBS} jobs once, and ends; two sessions get {VALUES} retained values"


def check_failover(binary: str) -> str:
    with five_nodes(binary) as cluster:
        check_kill(cluster)
        check_stop(cluster)
    return f"{DEVICES} sessions and their wills survive a kill, and other sockets stay open; sessions survive a stop of all nodes"


PARTS = {"delivery": check_delivery, "failover": check_failover}
