"""Checks single calls behind a proxy."""

from __future__ import annotations

import time
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from checks.nodes import Cluster, post, request

HOUR = 3600
# Longer than nginx waits for a silent node.
QUIET_SECONDS = 6


def check_waiting_calls(cluster: Cluster, addresses: dict[str, str], pb: Any, services: Any) -> None:
    """Each kind of call waits with a short and with a long deadline. Only its own deadline or its answer may end it."""
    import grpc

    for group in "idle", "slow":
        cluster.create_group(group, group)
    with grpc.insecure_channel(addresses["grpc"]) as channel, ThreadPoolExecutor() as pool:
        broky = services.PubSubStub(channel)
        takes = [broky.Take.future(pb.TakeRequest(group="idle"), timeout=HOUR) for _ in cluster.nodes]
        answered, failed = (broky.Request.future(pb.RequestMessage(key="slow", payload=it), timeout=HOUR) for it in (b"yes", b"no"))
        batches = broky.Subscribe(pb.SubscribeRequest(patterns=["late"], omit_tokens=True), timeout=HOUR)
        assert not next(batches).messages
        over_http: list[Future[Any]] = [
            pool.submit(request, addresses["http"], "POST", f"/v1/request/slow?timeout_ms={HOUR * 1000}", b"yes", 120),
            pool.submit(post, addresses["http"], "/v1/groups/idle/take?wait_ms=60000"),
        ]
        short = [broky.Take.future(pb.TakeRequest(group="idle"), timeout=1),
                 broky.Request.future(pb.RequestMessage(key="slow", payload=b"late"), timeout=1)]
        time.sleep(QUIET_SECONDS)
        # On a busy host, the empty answer to the take can be late.
        assert short[0].code().name in ("OK", "DEADLINE_EXCEEDED") and short[1].code().name == "DEADLINE_EXCEEDED", short
        assert not any(call.done() for call in (answered, failed, *over_http)), "a request or an HTTP take has ended early"

        answer_requests(broky, pb, 3)
        assert answered.result().payload == b"YES" and over_http[0].result() == (200, b"YES")
        assert (failed.code().name, failed.details()) == ("ABORTED", "FAILED: no tea"), failed.exception()
        for key in ["late"] + ["idle"] * (len(takes) + 1):
            broky.Push(pb.PushRequest(key=key), timeout=60)
        assert [message.key for message in next(batches).messages] == ["late"]
        # On a busy host, a take can have ended after its 20 s.
        assert all(len(take.result().jobs) <= 1 for take in takes)
        assert len(over_http[1].result()[1]["jobs"]) == 1
        batches.cancel()


def answer_requests(broky: Any, pb: Any, count: int) -> None:
    while count:
        for job in broky.Take(pb.TakeRequest(group="slow"), timeout=60).jobs:
            payload = job.message.payload
            reply = pb.Reply(to=job.message.headers, **{"error": "no tea"} if payload == b"no" else {"payload": payload.upper()})
            broky.Settle(pb.SettleRequest(group="slow", receipts=[job.receipt], replies=[reply]), timeout=60)
            count -= payload != b"late"


def check_kept_connections(cluster: Cluster, address: str, pb: Any, services: Any) -> None:
    """A proxy that dialled for each call would use up its ports."""
    import grpc

    def count_dials() -> float:
        return sum(node.metric("broky_connections_accepted_total") for node in cluster.nodes)

    calls = 1000
    before = count_dials()
    with grpc.insecure_channel(address) as channel:
        for _ in range(calls):
            services.PubSubStub(channel).Push(pb.PushRequest(key="kept"), timeout=60)
    # HAProxy dials for its health checks.
    assert count_dials() - before < calls / 4, f"{calls} calls have dialled {count_dials() - before} connections"
