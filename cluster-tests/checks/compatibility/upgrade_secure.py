"""Upgrades a cluster with TLS and users, with the certificates and the access file that the release has made.

The nodes use loopback addresses, so their certificates have no name of the cluster. Only their form marks them as nodes.
"""

from __future__ import annotations

from subprocess import DEVNULL

from checks.nodes import FOUR_WORKERS, Cluster, Node, new_user, request
from checks.traffic import Producer, Reader, start_client

USERS = """
[users.app]
certificate = "app"
subscribe = ["orders.*"]

[users.ops]
certificate = "ops"
admin = true
"""


class SecureCluster(Cluster):
    """Three nodes of a release. The user feed pushes with a token, and app reads with a certificate."""

    def __init__(self, old: str) -> None:
        super().__init__(old, *FOUR_WORKERS, "--vbuckets", "64", has_data=True)
        token, feed = new_user(old, "feed", 'push = ["orders.*"]')
        (self.folder / "token").write_text(token)
        self.use_access(feed + USERS)
        self.tls = self.use_tls("--client", "app", "--client", "ops")

    def flags_of(self, user: str) -> list[str]:
        authority = ["--tls-ca", str(self.tls / "ca.pem")]
        if user == "feed":
            return [*authority, "--token-file", str(self.folder / "token")]
        return [*authority, "--tls-cert", str(self.tls / f"{user}.pem"), "--tls-key", str(self.tls / f"{user}.key")]

    def wait_for_consent(self, node: Node, binary: str, *identity: str) -> None:
        """Repeats `broky status --can-stop`, as the loop in docs/upgrades.md does."""
        command = [binary, "status", "--can-stop", node.name, "--admin", node.admin, *identity]
        self.wait_for(f"{command} succeeds", lambda: self.spawn(command, stdout=DEVNULL).wait() == 0)


def check_secure_cluster(old: str, new: str) -> str:
    with SecureCluster(old) as cluster:
        subscription = ["sub", "orders.*", "--from", "earliest", "--format", r"%k %p\n", "--timeout", "60"]
        reader = Reader(start_client(cluster, "reader", *subscription, *cluster.flags_of("app")))
        pushes = start_client(cluster, "producer", "push", "--keyed", "--timeout", "60", *cluster.flags_of("feed"))
        producer = Producer(pushes, "orders", 0.5)
        producer.thread.start()
        for node in cluster.nodes:
            cluster.wait_for_consent(node, new)
            node.stop()
            node.binary = new
            cluster.start()
            # The release's command uses an admin's certificate, and today's finds the token in the data directory.
            cluster.wait_for_consent(node, old, *cluster.flags_of("ops"))
            cluster.wait_for_consent(node, new)
            status, _ = request(node.admin, "GET", "/subscribers")
            assert status == 401, f"{node.name} answers a caller without an identity with {status}"
            refusal = cluster.output("push", "orders.eu", *cluster.flags_of("app"), data=b"1\n", code=1)
            assert "app may not push" in refusal, refusal
            reader.wait_for(producer.counts())
        producer.finish()
        reader.wait_for(producer.counts())
    return f"{producer.lines} messages are complete, and the users keep their permissions"
