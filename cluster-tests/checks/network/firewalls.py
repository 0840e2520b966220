"""A rule that drops only some packets of one node must not stop the others. Uses real TCP and nftables, and needs root.

    scripts/check firewalls [--binary target/release/broky] [PART ...]

A part has a name such as in-leader-3: the rule, the role of its node in the raft group, and the number of nodes.

    in      drops the packets to the node's peer port
    reject  rejects them with an ICMP message, as firewalld does
    out     drops the packets from the node to other peer ports
    large   drops its packets above 600 bytes, as a wrong MTU does

Pushes at the other nodes must resume within 10 s, no other node may count as dead, and the node must return after the rule.
"""

from __future__ import annotations

import subprocess
import time
from argparse import Namespace
from contextlib import ExitStack
from functools import partial
from itertools import product

from checks.network.clients import Probe
from checks.network.lab import PEER_PORT, Lab
from checks.network.parts import run
from checks.script import need_tool, new_parser

WAIT_MAX_SECONDS = 10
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


def is_named_as_dead(net: Lab, asked: int, victim: int) -> bool:
    outlook = net.status(asked)["outlook"]
    return bool(outlook["state"] == "degraded" and outlook["summary"].startswith(f"n{victim} is dead"))


def block(args: Namespace, rule: str, role: str, count: int) -> str:
    nodes = list(range(count))
    client = count
    with Lab(args.binary, count + 1) as net:
        net.cluster(nodes)
        leader = int(net.status(0)["cluster"]["raft"]["leader"][1:])
        victim = leader if role == "leader" else (leader + 1) % count
        others = [node for node in nodes if node != victim]
        net.isolated.add(f"n{victim}")
        with ExitStack() as running:
            probes = [running.enter_context(Probe(net, client, node, producer=node + 1, body=bytes(2_000))) for node in others]
            # The cluster becomes quiet meanwhile.
            time.sleep(4)
            add_rule(net, victim, rule)
            time.sleep(WAIT_MAX_SECONDS + 4)
        longest = max(max(probe.waits) for probe in probes)
        assert longest < WAIT_MAX_SECONDS, [probe.summary() for probe in probes]
        # Two nodes share one link for their copies. If the others have dialled those, only the node's own clients show the rule.
        with Probe(net, client, victim, producer=victim + 1):
            net.wait_for("the status names the node", partial(is_named_as_dead, net, others[0], victim), WAIT_MAX_SECONDS)
        nft(net, victim, "delete table ip check")
        took = net.wait_for("return", net.is_whole, 60)
        return f"pushes wait {longest:.1f} s at most, and the node is back {took:.1f} s after the rule"


def main() -> None:
    cases = product(RULES, ("leader", "follower"), (3, 5))
    parts = {f"{rule}-{role}-{count}": partial(block, rule=rule, role=role, count=count) for rule, role, count in cases}
    run(new_parser(__doc__), parts, light=[name for name in parts if name.endswith("3")])
