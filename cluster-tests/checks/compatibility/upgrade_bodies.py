"""Large MQTT messages in a rolling upgrade. The cluster stores the body of each once, and the sessions' queues refer to it."""

from __future__ import annotations

from checks.mqtt.wire import Reason, connect, equal, resume, try_connect
from checks.nodes import Cluster, Node, wait_for

TOPIC = "firmware"
BODY_BYTES = 8192
SESSIONS = 8  # more than nodes, so that the hosts of the sessions and the stores of the bodies have both versions
FIRST_BODIES = 8  # stored before the upgrade


class Bodies:
    """Offline sessions with the same large messages. One session returns after each step, and the others at the end."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.published: list[bytes] = []
        self.offline = [f"display{number}" for number in range(SESSIONS)]
        for session in self.offline:
            connect(cluster.nodes[0], session, expiry=3600).subscribe(TOPIC).disconnect()
        before = self.stored()

        def has_stored() -> bool:
            """A young cluster copies a message until it knows the versions of all nodes."""
            self.publish(cluster.nodes[0])
            return self.stored() >= before + FIRST_BODIES

        wait_for("the old nodes store bodies", has_stored, pause=0.1)

    def stored(self) -> float:
        return sum(node.metric("broky_mqtt_stored_bodies") for node in self.cluster.nodes)

    def publish(self, node: Node) -> None:
        # Each part of a body has its number, so a part of another body is noticed.
        self.published.append(b"%7d " % len(self.published) * (BODY_BYTES // 8))
        connect(node).publish(TOPIC, self.published[-1])

    def use(self, n: int) -> None:
        """Publishes at the node that was upgraded last, and at the next one. A session returns at that next node."""
        nodes = self.cluster.nodes[n:n + 2]
        self.cluster.wait_for("the nodes accept MQTT", lambda: all(try_connect(node) == Reason.SUCCESS for node in nodes))
        for node in nodes:
            self.publish(node)
        self.read(nodes[-1], self.offline.pop())

    def read(self, node: Node, session: str) -> None:
        client = resume(node, session)
        got: list[bytes] = []
        while len(got) < len(self.published):
            message = client.receive()
            # A host that moves meanwhile sends the unacknowledged messages again.
            if not (message.is_repeat and message.payload in got):
                got.append(message.payload)
        wrong = [number for number, payload in enumerate(got) if payload != self.published[number]]
        equal(wrong, [], f"the wrong messages of {session}")

    def check(self) -> str:
        for session in self.offline:
            self.read(self.cluster.nodes[0], session)
        return f"{SESSIONS} MQTT sessions got their {len(self.published)} stored bodies"
