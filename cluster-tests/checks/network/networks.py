"""Checks the promises on slow, distant, saturated and cut links, with real TCP and four workers per node. Needs root.

    scripts/check networks [--binary target/release/broky] [PART ...]

    zones      3 to 9 nodes join zone by zone. Pushes resume within 5 s after the loss of each zone.
    nearby     A subscriber reads in its zone, leaves it with its node, and returns.
    large      The largest message crosses 1 Mbit/s once: to and from a client, and between nodes.
    saturated  Sixteen producers saturate 100 or 10 Mbit/s for a minute. No follower leaves an ISR.
    slow       A follower with 10 Mbit/s leaves, says why, does not flap, and returns when its link is fast.
    flooded    Under sixteen producers, such a node also gives up its leads, and the others continue at their own speed.
    cut        The link between two nodes is cut. Clients that reach only one node miss nothing.
    distant    A restarted node 80 ms away gets in sync under pushes of half the link's rate.
    vanished   A member and an event stream vanish without a word, and the node notices.
    alone      The log of a raft leader that is cut off does not grow.
"""

from __future__ import annotations

import contextlib
import json
import subprocess
import time
from argparse import Namespace

from checks.network.clients import Flow, Probe, Watch, command, producer, subscriber
from checks.network.lab import QUEUE_MS, Lab, ip, peers
from checks.network.parts import run
from checks.nodes import MIB
from checks.script import new_parser

THREE = [0, 1, 2]
DEPARTURES = "broky_replication_departures_total"


def grow(net: Lab, zones: str) -> list[int]:
    """Founds a cluster of three nodes. The others join one at a time."""
    nodes = list(range(len(zones)))
    net.rtt(nodes, nodes, 2)
    net.cluster(THREE, zones=zones)
    for node in nodes[3:]:
        net.add_node(node, "--join", peers(THREE), "--zone", zones[node])
        net.wait_for("join", lambda: len(net.status(0)["cluster"]["nodes"]) == len(net.nodes))
    net.wait_for("copies in sync", net.is_whole, 120)
    return nodes


def dismissals(net: Lab, hosts: list[int]) -> int:
    """How often the nodes of these hosts have sent their clients away."""
    return sum(node.log_text().count("is cut off from the majority") for host, node in net.nodes.items() if host in hosts)


def lose_each_zone(net: Lab, zones: str) -> float:
    """Returns the longest time from a push to its delivery. The client is on the last host."""
    client = len(zones)
    longest = 0
    for zone in "abc":
        net.wait_for("cluster without risks", lambda: net.is_whole() and not net.status(0)["cluster"]["risks"], 120)
        lost = [node for node in net.nodes if zones[node] == zone]
        others = [host for host in range(client + 1) if host not in lost]
        with Flow(net, client, list(net.nodes)) as flow:
            time.sleep(1.5)
            before = dismissals(net, others)
            net.cut(lost, others)
            # Even a zone with most nodes has no majority of the voters.
            net.isolated.update(net.nodes[node].name for node in lost)
            time.sleep(5)
            assert dismissals(net, others) == before, f"the loss of zone {zone} of {zones} makes another zone send clients away"
        result = flow.finish()
        assert result.missing == 0 and result.longest_ms <= 5000, f"zone {zone} of {zones}: {result}"
        longest = max(longest, result.longest_ms)
        net.rtt(lost, others, 2)
        net.wait_until_ready()
    return longest / 1000


def zones(args: Namespace) -> str:
    times = []
    for layout in "abc", "aabc", "aaabc", "aabbcc", "aaabbbccc":
        with Lab(args.binary, len(layout) + 1) as net:
            grow(net, layout)
            times.append(f"{layout} {lose_each_zone(net, layout):.1f} s")
    return ", ".join(times)


def nearby(args: Namespace) -> str:
    def readers() -> list[int]:
        return [net.status(node)["subscriptions"] for node in THREE]

    with Lab(args.binary, 4) as net:
        net.cluster(THREE, zones="abc")
        with Flow(net, 3, [0], "--zone", "c") as flow:
            assert readers() == [0, 0, 1]
            net.nodes[2].kill()
            net.wait_for("reader in another zone", lambda: net.total([0, 1], "broky_delivery_subscriptions") == 1)
            net.restart(2)
            took = net.wait_for("return", lambda: readers() == [0, 0, 1])
        result = flow.finish()
        assert result.missing == result.repeated == 0, result
        return f"the subscriber is back {took:.1f} s after its node"


def cross(net: Lab, sender: int, receiver: int, ways: list[tuple[list[int], list[int]]], count: int = 1) -> str:
    """Pushes the largest messages from the last host, and reads them there. Each way must carry them once."""
    client = net.size - 1
    line = (b"x" * (MIB - 64) + b"\n") * count
    reader = subscriber(net, client, [receiver], "large", "--count", count, stdout=subprocess.PIPE)
    before = [net.carried(*way) for way in ways]
    begun = time.monotonic()
    writer = command(net, client, [sender], "push", "large", "--quiet", stdin=subprocess.PIPE)
    writer.communicate(line, timeout=90)
    assert writer.returncode == 0, "the push failed"
    assert reader.communicate(timeout=90)[0] == line
    times = [round((net.carried(*way) - start) / len(line), 2) for way, start in zip(ways, before, strict=True)]
    assert all(1 <= it < 1.5 for it in times), f"the links carried the message {times} times"
    return f"{time.monotonic() - begun:.0f} s, bytes {times} times"


def large(args: Namespace) -> str:
    with Lab(args.binary, 2, has_offload=False) as net:
        net.cluster([0])
        net.rtt([0], [1], 40)
        net.limit([1], 1)
        outcomes = [f"{count} of a client {cross(net, 0, 0, [([1], [0]), ([0], [1])], count)}" for count in (1, 5)]
    for name, replicas in ("forward and copy", 2), ("forward and relay", 1):
        with Lab(args.binary, 3, has_offload=False) as net:
            net.cluster([0, 1], "--replicas", replicas, "--min-isr", replicas)
            command(net, 2, [0], "push", "large", "--quiet", stdin=subprocess.PIPE).communicate(b"x\n")
            leader = net.total([1], "broky_push_messages_total")
            other = 1 - leader
            net.cut([2], [leader])
            net.rtt([0], [1], 40)
            net.limit([leader], 1)
            outcomes.append(f"{name} {cross(net, other, other, [([0], [1]), ([1], [0])])}")
            assert net.total([0, 1], DEPARTURES) == 0
    return "; ".join(outcomes)


def saturated(args: Namespace) -> str:
    outcomes = []
    for count, mbit, has_reno in (3, 100, True), (5, 100, False), (3, 10, False):
        nodes = list(range(count))
        with Lab(args.binary, count + 2, has_offload=mbit > 10) as net:
            if has_reno:
                net.use_reno()
            net.rtt(nodes, range(count + 2), 2)
            net.cluster(nodes)
            net.limit(nodes, mbit)
            with Watch(net, 0) as watch, Probe(net, count + 1, 0) as probe:
                producers = [producer(net, count, nodes) for _ in range(16)]
                time.sleep(60)
            assert all(it.poll() is None for it in producers), "a producer has failed"
            assert net.total(nodes, DEPARTURES) == 0 and not watch.changes, watch.changes
            rate = net.total(nodes, "broky_push_messages_total") / 60_000
            assert rate > 0.4 * count * mbit / 8 / 3, f"only {rate:.1f} MB/s"
            outcomes.append(f"{count} nodes on {mbit} Mbit/s store {rate:.1f} MB/s; with queues of {QUEUE_MS} ms, a light client has {probe.summary()}")
    return "; ".join(outcomes)


def slow(args: Namespace) -> str:
    with Lab(args.binary, 4) as net:
        net.cluster(THREE)
        net.limit([2], 10)
        with Watch(net, 0) as watch, Probe(net, 3, 0) as probe:
            producer(net, 3, THREE, "--rate", 2000)
            time.sleep(60)
        reasons = [line for node in (0, 1) for line in net.nodes[node].log_text().splitlines() if "leaves the ISR" in line]
        assert reasons and all("slow" in line and "n2" in line for line in reasons), reasons
        # Each of the two shards of both leaders decides alone. It tries the follower again after 15 s.
        assert len(reasons) <= 12, watch.changes
        rate = net.total(THREE, "broky_push_messages_total") / 60_000
        net.limit([2], 0)
        took = net.wait_for("return", net.is_whole, 90)
        return f"{len(reasons)} departures at four shards, {rate:.1f} of 2 MB/s, back after {took:.0f} s; light client {probe.summary()}"


def flooded(args: Namespace) -> str:
    with Lab(args.binary, 4) as net:
        net.cluster(THREE)
        net.limit([0, 1], 300)
        net.limit([2], 10)
        for _producer in range(16):
            producer(net, 3, THREE)
        took = net.wait_for("resignation", lambda: net.status(2)["vbuckets_led"] == 0)
        time.sleep(10)
        before = net.total(THREE, "broky_push_messages_total")
        time.sleep(20)
        rate = (net.total(THREE, "broky_push_messages_total") - before) / 20_000
        assert rate > 4, f"only {rate:.1f} MB/s"
        return f"the slow node leads nothing after {took:.0f} s, and the others store {rate:.1f} MB/s"


def cut_link(args: Namespace) -> str:
    outcomes = []
    for count in 3, 5:
        nodes = list(range(count))
        with Lab(args.binary, count + 2) as net:
            net.cluster(nodes)
            for node in 0, 1:
                net.cut([count + node], [other for other in nodes if other != node])
            flows = [Flow(net, count + node, [node], *flags)
                     for node in (0, 1) for flags in ([], ["--group", f"g{node}"])]
            with contextlib.ExitStack() as running:
                for flow in flows:
                    running.enter_context(flow)
                time.sleep(3)
                net.cut([0], [1])
                time.sleep(15)
                assert all(net.nodes[node].get("/readyz") for node in nodes), "a node serves, but is not ready"
            results = [flow.finish() for flow in flows]
            assert all(it.missing == 0 and it.longest_ms < 8000 for it in results), results
            outcomes.append(f"{count} nodes: the longest waits are {[it.longest_ms for it in results]} ms")
    return "; ".join(outcomes)


def distant(args: Namespace) -> str:
    times = []
    for keys, memory in (1024, "512MiB"), (1, "128MiB"):
        with Lab(args.binary, 4) as net:
            net.cluster(THREE, "--memory", memory)
            producer(net, 3, THREE, keys=keys, lines=200_000).wait()
            far = min(THREE, key=lambda node: net.total([node], "broky_push_messages_total"))
            near = [node for node in THREE if node != far]
            net.nodes[far].kill()
            net.rtt([far], [*near, 3], 80)
            net.limit([far], 200)
            producer(net, 3, near, "--rate", 12_500, keys=keys)
            net.restart(far)
            before = net.total(near, "broky_push_messages_total")
            took = net.wait_for("copies in sync", net.is_whole, 90)
            rate = (net.total(near, "broky_push_messages_total") - before) / took / 1000
            times.append(f"{keys} keys and {memory}: {took:.0f} s under {rate:.1f} of 25 MB/s")
    return "; ".join(times)


def vanished(args: Namespace) -> str:
    with Lab(args.binary, 2) as net:
        net.cluster([0])
        subscriber(net, 1, [0], "jobs", "--group", "workers")
        events = net.connect(1, ip(0))
        events.request("GET", "/v1/subscribe?pattern=events")
        answer = events.getresponse()
        assert json.loads(answer.readline())
        net.wait_for("member", lambda: net.total([0], "broky_group_members") == 1)
        net.cut([0], [1])
        member = net.wait_for("end of the member", lambda: net.total([0], "broky_group_members") == 0, 15)
        stream = member + net.wait_for("end of the stream", lambda: net.status(0)["connections"] == 0, 60)
        return f"the member is gone after {member:.0f} s, and the event stream after {stream:.0f} s"


def alone(args: Namespace) -> str:
    with Lab(args.binary, 3) as net:
        net.cluster(THREE)
        leader = int(net.status(0)["cluster"]["raft"]["leader"][1:])
        net.cut([leader], [node for node in THREE if node != leader])
        lengths = []
        for _period in range(2):
            time.sleep(12)
            lengths.append(net.status(leader)["cluster"]["raft"]["last_log"])
        assert lengths[0] == lengths[1], lengths
        return f"the log stays at {lengths[0]} entries"


def main() -> None:
    parser = new_parser(__doc__)
    parts = [zones, nearby, large, saturated, slow, flooded, distant, vanished, alone]
    run(parser, {**{part.__name__: part for part in parts}, "cut": cut_link},
        light=("zones", "nearby", "large", "slow", "cut", "vanished", "alone"))
