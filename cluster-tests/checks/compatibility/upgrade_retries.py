"""The part of `scripts/check upgrade` about retries across two versions. Needs the Python package grpcio-tools.

Three nodes are upgraded in turn. In each stage, each node gets first attempts of each kind. All nodes get their retries, in the
same stage and in the later ones. The last stage has the new feature level. A further caller retries through each restart.
"""

from __future__ import annotations

import itertools
import json
import secrets
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from http.client import HTTPException
from typing import Any

from checks.interop.programs import import_stubs
from checks.nodes import Cluster, Node, new_user, request
from checks.script import beside

RIGHTS = 'push = ["*"]\nsubscribe = ["*"]\ngroups = ["*"]'
RETRY_SECONDS = 100  # the promise is two minutes
# So many keys and queues that nodes of both versions lead some.
KEYS = 6
QUEUES = tuple(f"retried{number}" for number in range(KEYS))
PAUSE_SECONDS = 0.2


@dataclass
class Call:
    """A request with a retry key."""

    send: Callable[[Node], bool]  # false asks for a retry
    keys: list[str]  # of its messages or its job
    begun: float = field(default_factory=time.monotonic)


class Caller:
    """Makes calls of each kind. Without users, its token is empty."""

    def __init__(self, cluster: Cluster, stubs: tuple[Any, Any], name: str, token: str) -> None:
        self.cluster = cluster
        self.pb, self.service = stubs
        self.name = name
        self.identity = {"authorization": f"Bearer {token}"} if token else {}
        self.runs: dict[str, tuple[int, int]] = {}  # the producer id of each run, and the number of its last batch

    def new_calls(self, run: str, step: int, singles: int) -> dict[str, Call]:
        """Only the latest batch of a numbered run may be repeated. So those have the same name in each step."""
        run = f"{self.name}.{run}"
        producer, number = self.runs.get(run, (secrets.randbits(63) + 1, 0))
        self.runs[run] = (producer, number + 1)
        prefix = f"orders.{run}.{step}"

        def keys(kind: str) -> list[str]:
            return [f"{prefix}.{kind}.{index}" for index in range(KEYS)]

        # The keys of a run stay, so that its batches meet in the same vbuckets.
        run_keys = {kind: [f"orders.{run}.{kind}.{index}" for index in range(KEYS)] for kind in ("grpc", "http")}
        calls = {
            f"{run}.numbered": self.grpc_batch(run_keys["grpc"], run, number + 1),
            f"{run}.producer": self.http_batch(run_keys["http"], f"?producer={producer}&sequence={number * KEYS + 1}", {}),
            f"{prefix}.PushBatch": self.grpc_batch(keys("PushBatch"), prefix, 0),
            f"{prefix}.batch": self.http_batch(keys("batch"), "", {"Idempotency-Key": prefix}),
        }
        for index in range(step, step + singles):
            key = f"{prefix}.{index}"
            push = self.pb.PushRequest(key=f"{key}.Push", payload=b"chair", retry_key=key)
            calls[push.key] = Call(partial(self.is_answered, "Push", push), [push.key])
            paths = {"single": f"/v1/push/{key}.single", "lock": f"/v1/push/{key}.lock?retain=true&if_absent=true",
                     "job": f"/v1/groups/{QUEUES[index % KEYS]}/enqueue?key={key}.job"}
            for kind, path in paths.items():
                calls[f"{key}.{kind}"] = Call(partial(self.is_posted, path, b"chair", {"Idempotency-Key": key}), [f"{key}.{kind}"])
        return calls

    def grpc_batch(self, keys: list[str], retry_key: str, number: int) -> Call:
        batch = self.pb.PushBatchRequest(messages=[self.pb.PushRequest(key=key) for key in keys], retry_key=retry_key, number=number)
        return Call(partial(self.is_answered, "PushBatch", batch), keys)

    def http_batch(self, keys: list[str], query: str, headers: dict[str, str]) -> Call:
        body = json.dumps([{"key": key, "payload": "desk"} for key in keys]).encode()
        return Call(partial(self.is_posted, f"/v1/push{query}", body, headers), keys)

    def is_posted(self, path: str, body: bytes, headers: dict[str, str], node: Node) -> bool:
        with suppress(OSError, HTTPException):
            status, answer = request(node.address, "POST", path, body, 60, **headers, **self.identity)
            assert status == 200 or b'"retry":true' in answer, f"{path} at {node.name}: {status} {answer.decode()}"
            return status == 200
        return False

    def is_answered(self, method: str, message: Any, node: Node) -> bool:
        return self.call(method, message, node) is not None

    def call(self, method: str, message: Any, node: Node) -> Any:
        """The response. None asks for a retry."""
        import grpc

        with grpc.insecure_channel(node.address) as channel:
            try:
                return getattr(self.service.PubSubStub(channel), method)(message, timeout=60, metadata=list(self.identity.items()))
            except grpc.RpcError as error:
                assert error.code() == grpc.StatusCode.UNAVAILABLE, f"{method} at {node.name}: {error.code()} {error.details()}"
                return None

    def complete(self, call: Call, node: Node) -> None:
        self.cluster.wait_for(f"{node.name} stores {call.keys[0]}", partial(call.send, node))

    def read_tick(self, node: Node, token: str) -> str:
        """Resumes with a short token, and must get exactly one new message. Returns the token after it."""
        import grpc

        tick = self.pb.PushRequest(key="tick", payload=secrets.token_bytes(8), retry_key=secrets.token_hex(8))
        read = self.pb.SubscribeRequest(patterns=["tick"], resume_token=token, short_tokens=True)
        with grpc.insecure_channel(node.address) as channel:
            batches = self.service.PubSubStub(channel).Subscribe(read, timeout=60, metadata=list(self.identity.items()))
            for number, batch in enumerate(batches):
                token = batch.resume_token or token + batch.token_suffix
                if batch.messages or batch.gaps:
                    assert [it.payload for it in batch.messages] == [tick.payload] and not batch.gaps, f"{node.name} sends {batch}"
                    break
                if number == 0:
                    self.complete(Call(partial(self.is_answered, "Push", tick), [tick.key]), node)
        return token


def check_retries(old: str, new: str, level: int, has_users: bool) -> str:
    cluster = Cluster(old, "--workers", "2", "--memory", "128MiB", "--vbuckets", "64", has_data=True)
    tokens = add_users(cluster) if has_users else {"anonymous": ""}
    stubs = import_stubs(cluster.folder)
    callers = [Caller(cluster, stubs, name, token) for name, token in tokens.items()]
    expected = Counter[str]()
    through_restarts = Counter[str]()
    calls: dict[str, tuple[Caller, Call, int]] = {}
    spans: set[tuple[int, int]] = set()  # the stages of a first attempt and of its retry
    tick_token = ""

    def repeat(stage: int) -> None:
        # The latest calls go first, because they are the furthest from the end of their promise.
        for caller, call, first_stage in sorted(calls.values(), key=lambda it: -it[2]):
            for node in cluster.nodes:
                if time.monotonic() - call.begun < RETRY_SECONDS:
                    caller.complete(call, node)
                    spans.add((first_stage, stage))

    with cluster:
        for queue in QUEUES:
            create = Call(partial(callers[0].is_posted, f"/v1/groups/{queue}/create?queue=true", b"", {}), [queue])
            callers[0].complete(create, cluster.nodes[0])
        with beside(partial(keep_retrying, callers, through_restarts)):
            for stage in range(len(cluster.nodes) + 1):
                if stage:
                    upgrade(cluster, cluster.nodes[stage - 1], new)
                if stage == len(cluster.nodes):
                    cluster.wait_for("the level rises", lambda: all(node.view().get("level") == level for node in cluster.nodes))
                repeat(stage)
                for caller, (index, first) in itertools.product(callers, enumerate(cluster.nodes)):
                    for name, call in caller.new_calls(first.name, stage, KEYS // len(callers)).items():
                        for node in cluster.nodes[index:] + cluster.nodes[:index]:
                            caller.complete(call, node)
                        calls[name] = (caller, call, stage)
                        expected.update(call.keys)
                for node in cluster.nodes:
                    tick_token = callers[0].read_tick(node, tick_token)
        expected += through_restarts
        stored = stored_keys(cluster, callers[0])
        assert stored == expected, f"stored again: {sorted(stored - expected)}; missing: {sorted(expected - stored)}"
        untested = {(stage, stage + 1) for stage in range(len(cluster.nodes))} - spans
        assert not untested, f"the machine is too slow for retries between the stages {untested}"
        if has_users:
            check_users_differ(cluster, callers)
    return f"{expected.total()} messages and jobs are stored once, after retries at each node in each stage"


def add_users(cluster: Cluster) -> dict[str, str]:
    """Returns the token of a user, and that of a subject."""
    token, table = new_user(cluster.binary, "shop", RIGHTS)
    (cluster.folder / "secret").write_text(secrets.token_hex(32))
    cluster.use_access(f'{table}\n[signed.services]\nsecret_file = "secret"\n{RIGHTS}\n')
    return {"shop": token, "billing": cluster.output("token", "--access", cluster.folder / "access.toml", "--subject", "billing").split()[0]}


def upgrade(cluster: Cluster, node: Node, binary: str) -> None:
    cluster.wait_until_may_stop(node)
    node.is_wanted = False  # the other thread must not take the stop for a crash
    node.stop()
    node.binary = binary
    cluster.start()
    cluster.wait_until_may_stop(node)


def keep_retrying(callers: list[Caller], sent: Counter[str], end: threading.Event) -> None:
    """Sends each call to one node after the other, until two have stored it. Some calls meet a stop, or the rise of the level."""
    cluster = callers[0].cluster
    nodes = itertools.cycle(cluster.nodes)
    for step, caller in enumerate(itertools.cycle(callers)):
        for call in caller.new_calls("steady", step, 1).values():
            for _ in range(2):
                cluster.wait_for(f"a node stores {call.keys[0]}", lambda: call.send(next(nodes)))  # noqa: B023
            sent.update(call.keys)
        if end.wait(PAUSE_SECONDS):
            return


def stored_keys(cluster: Cluster, caller: Caller) -> Counter[str]:
    flags = []
    if caller.identity:
        (cluster.folder / "token").write_text(caller.identity["authorization"].removeprefix("Bearer "))
        flags = ["--token-file", str(cluster.folder / "token")]
    keys = cluster.output("sub", "orders.*", "--from", "earliest", "--until-end", "--quiet", "--format", r"%k\n", *flags).split()
    for queue in QUEUES:
        listed = cluster.output("jobs", queue, "--json", *flags)
        keys += [json.loads(line)["key"] for line in listed.splitlines()]
    return Counter(keys)


def check_users_differ(cluster: Cluster, callers: list[Caller]) -> None:
    push = callers[0].pb.PushRequest(key="probe", retry_key="17")
    duplicates = [caller.call("Push", push, node).duplicate for caller, node in zip(callers, cluster.nodes, strict=False)]
    assert not any(duplicates), "two users share their retry keys after the upgrade"
