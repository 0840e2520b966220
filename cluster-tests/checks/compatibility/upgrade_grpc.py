"""The part of `scripts/check upgrade` about `PubSub` beside nodes of 0.6.0. Needs the Python package grpcio-tools."""

from __future__ import annotations

import secrets
from collections import Counter
from typing import Any

from checks.interop.programs import import_stubs
from checks.nodes import Cluster, Node

SUBJECTS = ("billing", "shipping")


def check_retry_keys(old: str, new: str) -> str:
    import grpc

    cluster = Cluster(old, "--workers", "4", "--vbuckets", "64")
    pb, stubs = import_stubs(cluster.folder)
    (cluster.folder / "secret").write_text(secrets.token_hex(32))
    cluster.use_access('[signed.services]\nsecret_file = "secret"\npush = ["*"]\nsubscribe = ["*"]\n')
    tokens = {it: cluster.output("token", "--access", cluster.folder / "access.toml", "--subject", it).split()[0] for it in SUBJECTS}

    def call(node: Node, method: str, request: Any, subject: str = SUBJECTS[0]) -> Any:
        """The response, or the first batch."""
        def attempt() -> bool:
            with grpc.insecure_channel(node.address) as channel:
                try:
                    metadata = [("authorization", f"Bearer {tokens[subject]}")]
                    response = getattr(stubs.PubSubStub(channel), method)(request, timeout=30, metadata=metadata)
                    responses.append(next(response) if method == "Subscribe" else response)
                except grpc.RpcError as error:
                    assert error.code() == grpc.StatusCode.UNAVAILABLE, f"{method} at {node.name}: {error.details()}"
            return bool(responses)

        responses: list[Any] = []
        cluster.wait_for(f"an answer to {method}", attempt)
        return responses[0]

    def check_whole_tokens(node: Node) -> None:
        """An old node would refuse a suffix."""
        with grpc.insecure_channel(node.address) as channel:
            request = pb.SubscribeRequest(patterns=["tick"], short_tokens=True)
            batches = stubs.PubSubStub(channel).Subscribe(request, timeout=60, metadata=[("authorization", f"Bearer {tokens['billing']}")])
            next(batches)
            call(node, "Push", pb.PushRequest(key="tick"))
            token = next(batch for batch in batches if batch.messages).resume_token
        assert token and call(cluster.nodes[-1], "Subscribe", pb.SubscribeRequest(patterns=["tick"], resume_token=token))

    # Many keys, so that nodes of both versions lead some.
    def pushes(stage: str, retry_key: str) -> list[Any]:
        return [pb.PushRequest(key=f"orders.{stage}.{number}", retry_key=retry_key) for number in range(12)]

    with cluster:
        read = pb.SubscribeRequest(patterns=["orders.*"])
        read.resume_token = call(cluster.nodes[0], "Subscribe", read).resume_token
        sent: list[tuple[str, Any]] = []
        for stage in range(len(cluster.nodes) + 1):
            for first in cluster.nodes:
                sent += [("Push", request) for request in pushes(f"{stage}.{first.name}", "17")]
                if first.binary == new:
                    name = f"{stage}.{first.name}.batch"
                    sent.append(("PushBatch", pb.PushBatchRequest(messages=pushes(name, ""), retry_key=name, number=1)))
                for node in sorted(cluster.nodes, key=lambda it: it is not first):
                    for method, request in sent:
                        if method == "Push" or node.binary == new:
                            call(node, method, request)
            if 0 < stage < len(cluster.nodes):
                check_whole_tokens(cluster.nodes[0])
            if stage < len(cluster.nodes):
                cluster.nodes[stage].binary = new
                cluster.replace(cluster.nodes[stage])
                cluster.wait_until_may_stop(cluster.nodes[stage])
        expected = Counter(it.key for method, request in sent for it in ([request] if method == "Push" else request.messages))

        def subjects_differ() -> bool:
            request = pb.PushRequest(key=f"probe.{secrets.token_hex(8)}", retry_key="17")
            return not any(call(node, "Push", request, subject).duplicate for node, subject in zip(cluster.nodes, SUBJECTS))

        cluster.wait_for("each subject has its own retry keys", subjects_differ)
        assert all(call(cluster.nodes[0], method, request).duplicate for method, request in sent), "a retry after the upgrade is stored"
        stored = Counter[str]()
        while stored.total() < expected.total():
            batch = call(cluster.nodes[-1], "Subscribe", read)
            stored.update(message.key for message in batch.messages)
            read.resume_token = batch.resume_token
        assert stored == expected, f"stored again: {stored - expected}"
    return f"{expected.total()} messages are stored once, after retries at each node in each stage"
