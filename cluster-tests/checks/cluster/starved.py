"""Imitates a host that lacks CPU time: the nodes run in turn, each 0.3 s of every 0.9 s.

The nodes must found a cluster and finish a rolling restart, while a producer pushes and a subscriber reads each message once
and in order. `--can-stop` must call no living node dead. When the nodes run freely again, their time limits must shrink.
"""

from __future__ import annotations

import signal
import threading
import time

from checks.nodes import FOUR_WORKERS, Cluster, Node, request
from checks.script import new_parser
from checks.traffic import Producer, Reader, start_client

TURNS = 3  # with more nodes, several share a turn
TURN_SECONDS = 0.3
STEP_SECONDS = 180  # the deadline of the founding, and of each restart


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--data-dir", action="store_true", help="give each node a data directory")
    options = parser.parse_args()
    with Starved(options.binary, options.nodes, options.data_dir) as cluster:
        check(cluster)


class Starved(Cluster):
    """Nodes that take turns until `feed` is called."""

    def __init__(self, binary: str, size: int, has_data: bool) -> None:
        super().__init__(binary, *FOUR_WORKERS, size=size, has_data=has_data)
        self.is_fed = threading.Event()
        self.turns = threading.Thread(target=self.take_turns, daemon=True)

    def start(self, seconds: float = STEP_SECONDS) -> None:
        for node in self.nodes:
            start_paused(node)
        self.turns.start()
        print(f"founded after {self.wait_until_ready(seconds):.0f} s", flush=True)

    def take_turns(self) -> None:
        turn = 0
        while not self.is_fed.wait(TURN_SECONDS):
            turn = (turn + 1) % TURNS
            # Stop first, so that two turns never overlap.
            for number in (signal.SIGSTOP, signal.SIGCONT):
                for n, node in enumerate(self.nodes):
                    if (n % TURNS == turn) == (number == signal.SIGCONT):
                        node.send_signal(number)

    def feed(self) -> None:
        self.is_fed.set()
        self.turns.join()
        for node in self.nodes:
            node.send_signal(signal.SIGCONT)

    def restart(self, node: Node) -> None:
        self.wait_for(f"{node.name} may stop", lambda: may_stop(node), STEP_SECONDS)
        node.stop()
        start_paused(node)
        node.wait_until_ready(STEP_SECONDS)

    def raft_leader(self) -> int:
        leader = self.nodes[0].report("/status")["cluster"]["raft"]["leader"]
        assert leader, "the cluster has no raft leader"
        return int(leader[1:]) - 1


def start_paused(node: Node) -> None:
    node.start()
    node.send_signal(signal.SIGSTOP)


def may_stop(node: Node) -> bool:
    """Asks the node. A node may count as dead only if the cluster has changed meanwhile, or does not list it as alive."""
    before = node.report("/status")["cluster"]
    status, answer = request(node.admin, "GET", f"/nodes/{node.name}/can-stop")
    if b"(dead: " in answer and all(other["liveness"] == "alive" for other in before["nodes"]):
        has_changed = node.report("/status")["cluster"]["map_version"] != before["map_version"]
        assert has_changed, f"all nodes are alive, but {answer.decode()}"
    return status == 200


def has_usual_limits(node: Node) -> bool:
    """Whether the latest process of a node has found each of its slow peers quick again."""
    log = node.log_text().rpartition(" registered ")[2]
    return "a node answers quickly again" in log.rpartition("a node answers slowly")[2]


def check(cluster: Starved) -> None:
    size = len(cluster.nodes)
    producer = Producer(start_client(cluster, "producer", "push", "--keyed"), "key")
    reader = Reader(start_client(cluster, "reader", "sub", "--from", "earliest", "--format", r"%k %p\n"))
    producer.thread.start()
    begun, first = time.monotonic(), cluster.raft_leader()
    for n in range(first, first + size):
        cluster.restart(cluster.nodes[n % size])
    print(f"restarted {size} nodes in {time.monotonic() - begun:.0f} s", flush=True)
    producer.finish()
    reader.wait_for(producer.counts())
    leader = cluster.nodes[cluster.raft_leader()]
    cluster.feed()
    seconds = cluster.wait_for("the time limits shrink", lambda: has_usual_limits(leader))
    assert not cluster.were_aside(), f"all nodes were starved, but {cluster.were_aside()} stepped aside"
    assert not cluster.were_cut_off(), f"all nodes were starved, but {cluster.were_cut_off()} sent their clients away"
    print(f"{producer.lines} messages arrived once and in order; the limits shrank after {seconds:.0f} s")
