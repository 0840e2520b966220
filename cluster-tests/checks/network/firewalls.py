"""A rule that drops only some packets of one node must not stop the others. Uses real TCP and nftables, and needs root.

    scripts/check firewalls [--binary target/release/broky] [PART ...]

A part has a name such as in-leader-3: the rule, the role of its node in the raft group, and the number of nodes.
In in-leader+out-follower-5, two rules begin at once. A part whose name ends with -tls has nodes with TLS.

    in      drops the packets to the node's peer port
    reject  rejects them with an ICMP message, as firewalld does
    out     drops the packets from the node to other peer ports
    large   drops its packets above 600 bytes, as a wrong MTU does

Pushes at the other nodes must resume within 10 s, and under rules at two nodes within 15 s. The status must not say "well" during
a long wait, no other node may count as dead, and the nodes must return after the rules.
"""

from __future__ import annotations

import subprocess
import time
from argparse import Namespace
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from itertools import combinations, product

from checks.network.clients import Periodic, Probe
from checks.network.lab import PEER_PORT, Lab
from checks.network.parts import run
from checks.script import need_tool, new_parser

WAIT_MAX_SECONDS = {1: 10, 2: 15}  # by the number of nodes with a rule
# A node reports a push after 1 s without progress, and a commit after 1.5 s. The status itself can take a second.
WELL_MAX_SECONDS = 3
ROLES = ("leader", "follower", "second")  # the last one is another follower
# The rule for each hook of nftables.
RULES = {
    "in": {"input": f"tcp dport {PEER_PORT} drop"},
    "reject": {"input": f"tcp dport {PEER_PORT} reject with icmp type admin-prohibited"},
    "out": {"output": f"tcp dport {PEER_PORT} drop"},
    "large": {"input": "iifname wan meta length > 600 drop", "output": "oifname wan meta length > 600 drop"},
}


def nft(net: Lab, host: int, script: str) -> None:
    subprocess.run(net.on_host(host, need_tool("nft", "nftables"), "--file", "-"), input=script, text=True, check=True)


def add_rule(net: Lab, host: int, rule: str) -> None:
    chains = [f"chain {hook} {{ type filter hook {hook} priority 0; {match}; }}" for hook, match in RULES[rule].items()]
    nft(net, host, "\n".join(["table ip check {", *chains, "}"]))


def are_dead(net: Lab, asked: int, victims: Sequence[int]) -> bool:
    outlook = net.status(asked)["outlook"]
    subject = " and ".join(f"n{victim}" for victim in victims)
    return bool(outlook["state"] == "degraded" and outlook["summary"].startswith(f"{subject} {'are' if victims[1:] else 'is'} dead"))


class WellWatch(Periodic):
    """Records the longest time for which a push has waited while its node's status still said "well"."""

    def __init__(self, probe: Probe) -> None:
        super().__init__(0.25)
        self.probe = probe
        self.pushes = 0
        self.since = time.monotonic()
        self.longest = 0.0

    def step(self) -> None:
        asked = time.monotonic()
        is_well = self.probe.net.status(self.probe.node)["outlook"]["state"] == "well"
        if len(self.probe.waits) != self.pushes:
            self.pushes = len(self.probe.waits)
            self.since = time.monotonic()
        elif is_well:
            self.longest = max(self.longest, asked - self.since)


def block(args: Namespace, rules: Sequence[tuple[str, str]], count: int, has_tls: bool) -> str:
    """Each rule has the role of its node."""
    nodes = list(range(count))
    client = count
    with Lab(args.binary, count + 1) as net:
        if has_tls:
            net.use_tls()
        # With three copies, two nodes of five would leave some vbuckets only one.
        net.cluster(nodes, *(["--replicas", count] if len({role for _, role in rules}) > 1 else []))
        leader = int(net.status(0)["cluster"]["raft"]["leader"][1:])
        hosts = {role: (leader + ROLES.index(role)) % count for _, role in rules}
        victims = sorted(hosts.values())
        others = [node for node in nodes if node not in victims]
        wait_max = WAIT_MAX_SECONDS[len(victims)]
        net.isolated.update(f"n{victim}" for victim in victims)
        with ExitStack() as running:
            probes = [running.enter_context(Probe(net, client, node, producer=node + 1, body=bytes(2_000))) for node in others]
            watch = running.enter_context(WellWatch(probes[0]))
            # The cluster becomes quiet meanwhile.
            time.sleep(4)
            for rule, role in rules:
                add_rule(net, hosts[role], rule)
            time.sleep(wait_max + 4)
        longest = max(max(probe.waits) for probe in probes)
        assert longest < wait_max, [probe.summary() for probe in probes]
        assert watch.longest < WELL_MAX_SECONDS, f"the status says well when a push has waited for {watch.longest:.1f} s"
        # Two nodes share one link for their copies. If the others have dialled those, only the node's own clients show the rule.
        with ExitStack() as running:
            for victim in victims:
                running.enter_context(Probe(net, client, victim, producer=victim + 1))
            net.wait_for("the status names the nodes", partial(are_dead, net, others[0], victims), wait_max)
        for victim in victims:
            nft(net, victim, "delete table ip check")
        took = net.wait_for("return", net.is_whole, 60)
        return f"pushes wait {longest:.1f} s at most, {watch.longest:.1f} s of it under 'well'; all are back after {took:.1f} s"


def main() -> None:
    single = [[(rule, role)] for rule, role in product(RULES, ROLES[:2])]
    dropping = ("in", "out", "large")
    cases = [(rules, count, False) for rules, count in product(single, (3, 5))]
    cases += [(rules, 3, True) for rules in single if rules[0][0] in dropping]
    cases += [([("large", "leader")], 5, True), ([("large", "leader"), ("in", "follower")], 5, True)]
    cases += [([(one, "leader"), (other, "follower")], 5, False) for one, other in product(dropping, dropping)]
    cases += [([(one, "follower"), (other, "second")], 5, False) for one, other in combinations(dropping, 2)]
    cases += [([(one, role), (other, role)], 3, False) for role in ROLES[:2] for one, other in combinations(dropping, 2)]
    parts = {}
    for rules, count, has_tls in cases:
        name = f"{'+'.join(map('-'.join, rules))}-{count}{'-tls' if has_tls else ''}"
        parts[name] = partial(block, rules=rules, count=count, has_tls=has_tls)
    run(new_parser(__doc__), parts, light=[name for name in parts if name.endswith("3") and "+" not in name])
