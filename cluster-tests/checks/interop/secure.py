"""A secure cluster as docs/security.md describes it: certificates, three nodes, and clients of several languages.

A client with the CA and a token can push and subscribe. All other clients are refused, each with the reason. Then all nodes
renew their certificates under load, and no push fails.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import grpc
from broky.v1 import broky_pb2 as pb
from broky.v1 import broky_pb2_grpc as stubs

from checks.nodes import Cluster, exit_on_sigterm, wait_for

TIMEOUT = 20
NODES = ["n1", "n2", "n3"]


def run(binary: str, *args: str, **options: Any) -> str:
    done = subprocess.run([binary, *args], stdout=subprocess.PIPE, check=True, timeout=60, **options)
    return str(done.stdout.decode())


def refused(address: str, credentials: grpc.ChannelCredentials | None, token: str | None, reason: str) -> None:
    """A push over this channel must fail, and the error must contain the reason."""
    channel = grpc.secure_channel(address, credentials) if credentials else grpc.insecure_channel(address)
    metadata = [("authorization", f"Bearer {token}")] if token else []
    with channel:
        try:
            request = pb.PushRequest(messages=[pb.Message(key=b"orders.eu")])
            stubs.BrokerStub(channel).Push(request, metadata=metadata, timeout=TIMEOUT)
        except grpc.RpcError as error:
            assert reason.lower() in str(error).lower(), error
        else:
            raise AssertionError(f"a client was accepted; expected: {reason}")


def expiries(cluster: Cluster) -> list[float]:
    """When the certificate of each node expires."""
    return [node.metric("broky_certificate_expires_seconds") for node in cluster.nodes]


def renew(binary: str, folder: Path) -> None:
    # Expiry dates have whole seconds, and the new ones must differ from the old ones.
    wait_for("a second has passed", lambda: time.time() > (folder / "n3.pem").stat().st_mtime + 1.1)
    for name in NODES:
        for end in ["pem", "key"]:
            (folder / f"{name}.{end}").unlink()
    run(binary, "cert", "--dir", str(folder), *NODES)


def main(binary: str) -> None:
    with tempfile.TemporaryDirectory() as directory:
        folder = Path(directory) / "tls"
        run(binary, "cert", "--dir", str(folder), *NODES, "--client", "ops")
        run(binary, "cert", "--dir", str(folder) + "-other", "n1")
        token, line = run(binary, "token").splitlines()
        access = Path(directory) / "access.toml"
        access.write_text(f'[users.feed]\n{line}\npush = ["orders.*"]\nsubscribe = ["orders.*"]\n')
        token_file = Path(directory) / "token"
        token_file.write_text(token)

        ca = grpc.ssl_channel_credentials((folder / "ca.pem").read_bytes())
        other_ca = grpc.ssl_channel_credentials((Path(str(folder) + "-other") / "ca.pem").read_bytes())
        with Cluster(binary, "--tls", str(folder), "--access", str(access)) as cluster:
            address = cluster.clients[0]
            with grpc.secure_channel(address, ca) as channel:
                broker = stubs.BrokerStub(channel)
                metadata = [("authorization", f"Bearer {token}")]
                opening = pb.SubscribeRequest(open=pb.Open(patterns=[b"orders.*"]))
                deliveries = broker.Subscribe(iter([opening]), metadata=metadata, timeout=TIMEOUT)
                next(deliveries)
                client = ["--tls-ca", str(folder / "ca.pem"), "--token-file", str(token_file)]
                pushed = cluster.run("push", "orders.eu", *client, stdin=subprocess.PIPE)
                pushed.communicate(b"hello\n", timeout=TIMEOUT)
                assert pushed.returncode == 0
                first = next(delivery.messages[0] for delivery in deliveries if delivery.messages)
                assert first.payload == b"hello"

            refused(address, ca, None, "no identity")
            refused(address, ca, "wrong", "no user has this token")
            refused(address, other_ca, token, "certificate")
            refused(address, None, token, "requires TLS")

            pusher = cluster.run("push", "orders.eu", *client, "--rate", "1000", stdin=subprocess.PIPE, stderr=subprocess.PIPE)
            assert pusher.stdin and pusher.stderr
            before = expiries(cluster)
            pusher.stdin.write(b"line\n" * 3_000)
            pusher.stdin.flush()
            renew(binary, folder)
            wait_for("all certificates are new", lambda: all(map(float.__lt__, before, expiries(cluster))))
            pusher.stdin.write(b"line\n" * 1_000)
            pusher.stdin.close()
            summary = pusher.stderr.read().decode()
            assert pusher.wait(TIMEOUT) == 0 and "4000 committed, 0 rejected, 0 unknown" in summary, summary
    print("a Python client and broky push reach the cluster with TLS and a token; 4 other clients are refused; "
          "no push fails while all certificates are renewed")


exit_on_sigterm()
main(sys.argv[1])
