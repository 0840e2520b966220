"""Delays, priorities, dead letters, conditions and locks: with both clients, over HTTP, and with the commands."""

import asyncio
import json
import os
import signal
import socket
import subprocess
import time
from datetime import datetime, timedelta, timezone

import broky
import broky.testing
import pytest
from conftest import SECONDS, stop, until

from checks.nodes import get, port_of, post

TRACE = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


@pytest.fixture
def node(broky_node):
    return os.environ["BROKY_SERVER"]


def command(*words):
    return subprocess.Popen([broky.testing.find_binary(), *words], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)


def output(*words, data=b""):
    return subprocess.check_output([broky.testing.find_binary(), *words], input=data, timeout=SECONDS)


def expect_states(client, *states):
    until(lambda: sorted(job.state for job in client.jobs("work")) == sorted(states))


def work(member, count):
    done = []
    for _ in range(count):
        with member.receive(SECONDS) as job:
            done.append(job.text)
    return done


def test_group_holds_a_delayed_job_and_a_subscription_does_not(client):
    member, reader = client.group("work", "jobs"), client.subscribe("jobs")
    with client.producer() as producer:
        for _ in range(2):
            producer.push("jobs", "later", delay=timedelta(hours=1))
    begun = time.monotonic()
    client.push("jobs", "past", due=datetime(2001, 1, 1, tzinfo=timezone.utc))
    client.push("jobs", "soon", delay=0.3)
    assert work(member, 2) == ["past", "soon"] and time.monotonic() - begun >= 0.3
    assert reader.receive(SECONDS).text == "later"
    first, _ = client.jobs("work", state="delayed")
    assert 3500 < first.due_in <= 3601
    assert (client.retry_jobs("work", id=first.id), client.delete_jobs("work", state="delayed")) == (1, 1)
    assert work(member, 1) == ["later"]


@pytest.mark.parametrize(("options", "cause"), [
    ({"delay": timedelta(days=3650)}, "366"),
    ({"delay": 5, "ttl": 1}, "would expire"),
    ({"if_absent": True}, "needs `retain`"),
    ({"retain": True, "if_absent": True, "if_offset": 1}, "either"),
    ({"retain": True, "announce_expiry": True}, "time to live"),
])
def test_contradicting_terms_are_rejected(client, options, cause):
    with pytest.raises(broky.PushRejectedError, match=cause):
        client.push("k", "v", **options)
    client.push("k", "next")


@pytest.mark.parametrize(("mode", "order"), [("round_robin", "a9 b5 a1 a0"), ("key_affinity", "a0 a9 b5 a1")])
def test_priority_wins_unless_the_order_of_a_key_does(client, mode, order):
    client.create_group("work", "?", mode=mode)
    for text in ("a0", "a9", "a1", "b5"):
        client.push(text[0], text, priority=int(text[1]))
    expect_states(client, *["waiting"] * 4)
    assert work(client.group("work", credit=1), 4) == order.split()


def test_postponing_uses_no_attempt_and_a_dead_letter_keeps_its_error(client):
    member = client.group("work", "jobs", max_attempts=1)
    client.push("jobs", "mail")
    for _ in range(3):
        member.receive(SECONDS).postpone(0.01)
    with pytest.raises(KeyError), member.receive(SECONDS):
        raise KeyError(7)
    expect_states(client, "dead")
    assert [(job.message.text, job.error) for job in client.jobs("work")] == [("mail", "KeyError: 7")]
    assert client.retry_jobs("work", state="dead") == 1
    assert work(member, 1) == ["mail"]
    with pytest.raises(broky.GroupError, match="one job, or a state"):
        client.delete_jobs("work")


def test_backoff_is_an_option_and_a_retry_ends_it(client):
    member = client.group("work", "jobs", backoff=1000, backoff_max=3000)
    client.push("jobs", "mail")
    for longest in (1000, 2000, 3000):
        member.receive(SECONDS).nack()
        expect_states(client, "delayed")
        assert longest * 0.7 < next(client.jobs("work")).due_in <= longest + 1
        client.retry_jobs("work", state="delayed")


def test_drain_settles_the_running_job_and_returns_the_others(client):
    member = client.group("work", "jobs", max_attempts=1)
    client.push_batch(broky.Outgoing("jobs", str(n)) for n in range(3))
    for job in member:
        with job:
            member.drain()
    expect_states(client, "waiting", "waiting")
    assert work(client.group("work"), 2) == ["1", "2"]


def test_condition_decides_about_a_write(client):
    assert client.value("a*") is None
    first = client.set_value("a*", "1", if_absent=True)
    second = client.set_value("a*", "2", if_offset=first)
    for condition in ({"if_absent": True}, {"if_offset": first}, {"if_offset": second + 9}):
        with pytest.raises(broky.ConditionFailedError):
            client.set_value("a*", "", **condition)
    client.set_value("a*", "other", partition="p", if_absent=True)
    assert (client.value("a*").offset, client.value("a*", partition="p").text) == (second, "other")
    client.set_value("a*", "", if_offset=second)
    assert client.value("a*") is None


def test_expiry_is_announced_on_request(client):
    reader = client.subscribe("online.*")
    client.set_value("online.1", "x", ttl=0.05)
    client.set_value("online.2", "x", ttl=0.2, announce_expiry=True)
    assert next(message.key for message in reader if message.is_expiry) == "online.2"


def test_lock_is_renewed_and_reports_its_loss(client, broky_node):
    with client.lock("l", lease=3) as first:
        until(lambda: client.value("l").offset > first.fence)
        with pytest.raises(broky.LockInUseError):
            client.lock("l")
    with pytest.raises(broky.LockLostError), client.lock("l", lease=1, wait=SECONDS) as second:
        stop(broky_node)
        until(lambda: not second.held)
        broky_node.process.send_signal(signal.SIGCONT)
    assert first.fence < second.fence


def test_asyncio_has_the_same_calls(node):
    async def main():
        async with broky.aio.connect() as client, client.lock("l") as lock:
            assert lock.held and await client.set_value("k", "v") == (await client.value("k")).offset
            await client.create_group("work", "jobs")
            await client.push_batch(broky.Outgoing("jobs", "x", delay=600) for _ in range(2500))
            while len({job.id async for job in client.jobs("work")}) < 2500:
                await asyncio.sleep(0.01)
            assert await client.retry_jobs("work", state="delayed") == await client.delete_jobs("work", state="waiting") == 2500

    asyncio.run(asyncio.wait_for(main(), SECONDS))


def test_request_fails_at_once_unless_a_group_keeps_it(client):
    with pytest.raises(broky.NoResponderError):
        client.request("price", "", timeout=SECONDS)
    client.create_group("work", "price")
    with pytest.raises(broky.NoReplyError) as raised:
        client.request("price", "", timeout=0.3)
    assert raised.type is broky.NoReplyError


def test_receipt_counts_once_and_only_in_its_group(client, node):
    for group in ("work", "other"):
        assert post(node, f"/v1/groups/{group}/take?pattern=jobs&wait_ms=0") == (200, {"gaps": [], "jobs": []})
    post(node, "/v1/push/jobs", b"mail", traceparent=TRACE)
    [job] = post(node, "/v1/groups/work/take")[1]["jobs"]
    assert (job["payload"], job["attempt"], job["headers"]) == ("mail", 1, {"traceparent": TRACE})
    assert post(node, "/v1/groups/other/ack", [job["receipt"]])[0] == 400
    assert post(node, "/v1/groups/work/ack", [job["receipt"], "nonsense"])[0] == 400
    assert [post(node, f"/v1/groups/work/{verb}", [job["receipt"]])[0] for verb in ("extend", "nack", "nack")] == [200, 200, 409]
    [again] = post(node, "/v1/groups/work/take")[1]["jobs"]
    assert [post(node, "/v1/groups/work/ack", [it["receipt"]])[0] for it in (job, again, again)] == [409, 200, 200]
    client.seek_group("work", "earliest")
    expect_states(client, "waiting")
    assert post(node, "/v1/groups/work/ack", [again["receipt"]])[0] == 409


def test_poll_whose_caller_has_gone_gets_no_job(client, node):
    client.create_group("work", "jobs", ack_deadline=600)
    with socket.create_connection(("127.0.0.1", port_of(node))) as caller:
        caller.sendall(f"POST /v1/groups/work/take?wait_ms=60000 HTTP/1.1\r\nhost: {node}\r\n\r\n".encode())
        until(lambda: b"HTTP workers" in output("groups"))
    until(lambda: b"HTTP workers" not in output("groups"))
    client.push("jobs", "mail")
    assert post(node, "/v1/groups/work/take")[1]["jobs"][0]["attempt"] == 1


def test_http_conditions_and_their_safe_retry(client, node):
    def write(**headers):
        return post(node, "/v1/push/k?retain=true", b"v", **headers)[0]

    assert [write(if_none_match="*", idempotency_key=key) for key in "aab"] == [200, 200, 412]
    tag = f'"{client.value("k").offset}"'
    assert [write(if_match=it) for it in (tag, tag, "*")] == [200, 412, 400]


def test_printed_values_can_be_pushed_again(client, node):
    def values():
        return [(it.key_bytes, it.partition, it.payload, it.headers) for it in client.values("*")]

    client.set_value(b"\xff", b"\0\xfe", partition="p", headers={"h": b"\xfd"})
    client.set_value("k", "[1],")
    wanted = values()
    array = get(node, "/v1/values?pattern=*").encode()
    lines = output("sub", "--from", "latest", "--until-end", "--format", "json")
    for push in (lambda: post(node, "/v1/push", array)[1][1], lambda: [post(node, "/v1/push", it) for it in lines.splitlines()],
                 lambda: output("push", "--json", data=array), lambda: output("push", "--json", data=lines)):
        for key, partition, *_ in wanted:
            client.set_value(key, "", partition=partition)
        push()
        assert values() == wanted
    assert post(node, "/v1/push", []) == (200, [])


def test_shell_worker_postpones_explains_and_drains(client):
    client.create_group("work", "jobs", max_attempts=1)
    client.push("jobs", "mail")
    with command("sub", "--group", "work", "--ack", "manual", "--drain", "60s", "--format", r"%v:%o %a\n") as worker:
        job, attempt = worker.stdout.readline().split()
        worker.stdin.write(b"postpone %s 1ms\n" % job)
        assert (attempt, worker.stdout.readline().split()[0]) == (b"1", job)
        worker.terminate()
        with pytest.raises(subprocess.TimeoutExpired):
            worker.wait(1.5)
        worker.stdin.write(b"nack %s -- %s\n" % (job, b"x" * 5000))
        assert worker.wait(SECONDS) == 0
    assert json.loads(output("jobs", "work", "--state", "dead", "--json"))["error"] == "x" * 256


def test_trace_reaches_the_command_and_returns_with_its_reply(client):
    client.create_group("work", "price")
    with command("reply", "--group", "work", "--", "printenv", "TRACEPARENT", "BROKY_HEADER_X_SHOP") as responder:
        try:
            reply = client.request("price", "", headers={"traceparent": TRACE, "x-shop": "7"}, timeout=SECONDS)
        finally:
            responder.terminate()
    assert (reply.text.split(), reply.headers["traceparent"]) == ([TRACE, "7"], TRACE.encode())
