"""Enqueued jobs, their names and schedules, and the calls for adapters."""

import asyncio
import ctypes
import math
import pickle
import signal
from datetime import datetime, timedelta, timezone

import broky
import pytest
from conftest import SECONDS, stop, until

HOUR = timedelta(hours=1)


@pytest.fixture
def client(broky_client):
    broky_client.create_queue("mail")
    return broky_client


def counts(client, queue="mail"):
    """The states that have jobs."""
    found = client.job_counts(queue)._asdict()
    return {state: found[state] for state in ("waiting", "scheduled", "running", "dead") if found[state]}


def test_job_arrives_with_all_its_fields(client):
    enqueued = client.enqueue("mail", b"\xff", name="ä", key="k", key_partition="p", headers={"h": "v"}, priority=7, ttl=HOUR)
    plain = client.enqueue("mail", "plain")
    with client.group("mail") as member:
        job, second = member.receive(SECONDS), member.receive(SECONDS)
    assert (job.id, "added") == enqueued
    assert (job.payload, job.name, job.key, job.partition, job.headers["h"], job.priority) == (b"\xff", "ä", "k", "p", b"v", 7)
    assert (second.id, second.key, second.name, second.due) == (plain.id, "mail", None, None)
    assert pickle.loads(pickle.dumps(job)).name == "ä"


def test_pushed_message_cannot_pose_as_a_named_job(client):
    client.push("mail", "", headers={"broky-name": "x", "broky-due-ms": "5"})
    [job] = client.jobs("mail")
    assert (job.name, job.due, job.schedule, client.job("mail", "x")) == (None, None, None, None)


def test_missing_queue_is_an_error_unless_the_call_creates_it(client):
    with pytest.raises(broky.NoQueueError, match="other") as raised:
        client.enqueue("other", "x")
    assert isinstance(raised.value, broky.PushRejectedError) and isinstance(raised.value, broky.GroupError)
    client.enqueue("other", "x", create=True)
    definition = client.create_queue("other").definition
    assert (definition.patterns, definition.options["when_full"], definition.options["max_attempts"]) == (["other"], "reject", "20")
    assert (client.delete_group("other"), client.delete_group("other")) == (1, None)


def test_name_ignores_or_replaces_a_second_job(client):
    first = client.enqueue("mail", "1", name="n", delay=HOUR)
    assert client.enqueue("mail", "2", name="n") == (first.id, "ignored")
    assert client.enqueue("mail", "3", name="n", due=datetime.now(timezone.utc) + HOUR, replace=True).outcome == "replaced"
    assert [job.message.text for job in client.jobs("mail", state="scheduled")] == ["3"]
    assert client.job("mail", "n").state == "delayed" and counts(client) == {"scheduled": 1}


def test_window_outlasts_its_job_until_a_cancellation(client):
    client.enqueue("mail", "1", name="n", window=HOUR)
    client.take("mail", SECONDS).ack()
    until(lambda: client.job("mail", "n").state == "done")
    assert client.enqueue("mail", "2", name="n").outcome == "ignored"
    assert client.cancel("mail", "n") is broky.Cancellation.MISSING
    assert client.enqueue("mail", "3", name="n").outcome == "added"


def test_only_a_job_that_never_begins_counts_as_cancelled(client):
    for name in ("begun", "failed", "prefetched"):
        client.enqueue("mail", "", name=name)
    member = client.group("mail")
    begun = member.receive(SECONDS)
    member.receive(SECONDS).nack(HOUR)
    until(lambda: counts(client) == {"running": 2, "scheduled": 1})
    outcomes = [client.cancel("mail", name) for name in ("prefetched", "failed", begun.name, "unknown")]
    assert outcomes == ["cancelled", "stopped", "running", "missing"]
    assert [bool(it) for it in outcomes] == [True, False, False, False] and f"{outcomes[0]}" == "cancelled"


def test_schedule_repeats_with_a_new_due_time_until_it_is_cancelled(client):
    assert [client.enqueue("mail", "", name="tick", every=0.2).outcome for _ in range(2)] == ["added", "ignored"]
    assert client.job("mail", "tick").schedule == (0.2, None, None)
    due = []
    for _ in range(3):
        with client.take("mail", SECONDS) as job:
            due.append(job.due)
    assert due == sorted(set(due)) and (due[2] - due[0]) % timedelta(seconds=0.2) == timedelta(0)
    client.cancel("mail", "tick")
    until(lambda: counts(client) == {})


def test_schedule_shows_its_next_times(client):
    for outcome in ("added", "ignored"):
        result = client.enqueue("mail", "", name="leap", cron="CRON_TZ=asia/tokyo 0 9/12 29 2 *")
        assert result == (result.id, outcome)
        assert {(it.day, it.hour) for it in result.next_due} == {(29, 0), (29, 12)}
    assert client.job("mail", "leap").schedule == (None, "0 9-23/12 29 2 *", "Asia/Tokyo")
    assert client.enqueue("mail", "").next_due == ()


def test_ambiguous_weekday_is_refused_with_both_spellings(client):
    with pytest.raises(broky.EnqueueRejectedError, match=r"FRIL.*SATL"):
        client.enqueue("mail", "", name="last", cron="0 15 10 ? * 6L")


def test_cron_uses_its_zone(client):
    client.enqueue("mail", "", name="night", cron="30 2 * * *", zone="Asia/Kolkata")
    job = client.job("mail", "night")
    assert (job.due.hour, job.due.minute, job.schedule) == (21, 0, (None, "30 2 * * *", "Asia/Kolkata"))
    client.enqueue("mail", "", name="night", cron="30 2 * * *", zone=timezone.utc)
    assert client.job("mail", "night").due.hour == 2


def test_many_jobs_keep_their_order_and_their_own_options(client):
    jobs = client.enqueue_many("mail", [*map(str, range(2500)), ("own", {"name": "n", "delay": None})], delay=HOUR)
    assert [(job.id, job.message.text) for job in client.jobs("mail")] == list(zip((it.id for it in jobs), [*map(str, range(2500)), "own"]))
    assert counts(client) == {"scheduled": 2500, "waiting": 1} and client.enqueue_many("mail", []) == []


def test_full_queue_names_its_cure_and_the_jobs_that_fit(client):
    client.create_queue("small", backlog_max=64 << 10)
    with pytest.raises(broky.QueueFullError, match="no member runs") as raised:
        client.enqueue_many("small", [b"x" * 1000] * 100)
    assert (raised.value.code, raised.value.retryable, len(raised.value.outcomes)) == ("BACKLOG_FULL", True, 100)
    assert counts(client, "small") == {"waiting": sum(isinstance(it, broky.Enqueued) for it in raised.value.outcomes)}


def test_unanswered_enqueue_is_unknown(client, broky_node):
    with broky.connect(connect_timeout=1) as impatient:
        stop(broky_node)
        with pytest.raises(broky.EnqueueUnknownError) as raised:
            impatient.enqueue("mail", "x")
        broky_node.process.send_signal(signal.SIGCONT)
    assert isinstance(raised.value, broky.PushUnknownError) and raised.value.retryable


@pytest.mark.parametrize("no_limit", ["none", math.inf])
def test_rate_of_zero_pauses_until_it_is_removed(client, no_limit):
    assert client.update_group("mail", rate=0).definition.options["rate"] == "0"
    client.enqueue("mail", "x")
    assert client.update_group("mail", rate=None, max_attempts=3).definition.options["rate"] == "0"
    assert client.take("mail", 0.2) is None
    assert "rate" not in client.update_group("mail", rate=no_limit).definition.options
    assert client.take("mail", SECONDS).text == "x"


def test_temporary_group_ends_without_members(client):
    client.group("replies", "reply.*", idle=1).close()

    def has_ended():
        try:
            client.job_counts("replies")
        except broky.GroupError:
            return True

    until(has_ended)


def test_higher_credit_brings_more_jobs(client):
    client.enqueue_many("mail", ["x"] * 5)
    member = client.group("mail", credit=1)
    until(lambda: counts(client) == {"running": 1, "waiting": 4})
    member.set_credit(4)
    until(lambda: counts(client) == {"running": 4, "waiting": 1})
    with pytest.raises(broky.GroupError, match=r"has members.*\[\d+\]@"):
        client.delete_group("mail")
    with pytest.raises(ValueError, match="at least 1"):
        member.set_credit(0)


@pytest.mark.parametrize("way", ["option", "method", "take"])
def test_job_is_kept_alive_without_a_block_and_without_the_gil(client, way):
    client.create_queue("slow", ack_deadline=1.5, max_attempts=1)
    client.enqueue("slow", "x")
    job = client.take("slow", SECONDS) if way == "take" else client.group("slow", keep_alive=way == "option").receive(SECONDS)
    if way != "option":
        job.keep_alive()
    ctypes.PyDLL(None).sleep(3)
    assert counts(client, "slow") == {"running": 1}
    job.ack()
    until(lambda: counts(client, "slow") == {})


def test_taken_job_is_settled_before_its_client_closes(client):
    client.update_group("mail", backoff=HOUR)
    client.enqueue_many("mail", ["ack", "fail", "dead", "later", "dropped"])
    with broky.connect() as taker:
        jobs = [taker.take("mail") for _ in range(5)]
        assert taker.take("mail") is None
        jobs[0].extend()
        jobs[0].ack()
        with pytest.raises(KeyError), jobs[1]:
            raise KeyError(7)
        jobs[2].dead_letter(error="never")
        jobs[3].postpone(HOUR)
        del jobs
    assert [(job.message.text, job.state, job.error) for job in client.jobs("mail")] == [
        ("fail", "delayed", "KeyError: 7"), ("dead", "dead", "never"), ("later", "delayed", ""), ("dropped", "delayed", ""),
    ]


def test_take_reports_a_loss_once(client):
    client.create_group("lossy", "k", backlog_max=64 << 10, when_full="drop_oldest")
    client.push("k", b"x" * (100 << 10))
    with pytest.raises(broky.GapError):
        client.take("lossy", SECONDS)
    assert client.take("lossy") is None


def test_asyncio_has_the_same_calls(broky_node):
    async def main():
        async with broky.aio.connect() as client:
            await client.create_queue("mail", "mail.*", rate=1000)
            taking = asyncio.ensure_future(client.take("mail", None))
            added = await client.enqueue("mail", "x", name="a")
            async with await taking as job:
                assert job.id == added.id == (await client.job("mail", "a")).id
            await client.enqueue_many("mail", ["y", ("z", {"name": "b"})], delay=HOUR)
            assert await client.cancel("mail", "b") and (await client.job_counts("mail")).scheduled == 1
            with pytest.raises(broky.NoQueueError):
                await client.enqueue_many("other", ["x"])
            await client.create_queue("other")
            assert await client.delete_group("other") == 0

    asyncio.run(asyncio.wait_for(main(), SECONDS))


WRONG_OPTIONS = [
    (TypeError, "name must be str", {"name": 17}),
    (TypeError, "replace must be bool", {"name": "n", "replace": 1}),
    (TypeError, "unexpected keyword argument 'retain'", {"retain": True}),
    (TypeError, "every must be a number of seconds", {"name": "n", "every": "1h"}),
    (TypeError, "zone must be str", {"name": "n", "cron": "* * * * *", "zone": 1}),
    (ValueError, "either every or cron", {"name": "n", "every": 1, "cron": "* * * * *"}),
    (ValueError, "either delay or due", {"delay": 1, "due": datetime.now(timezone.utc)}),
    (ValueError, "either partition or key_partition", {"partition": "a", "key_partition": "b"}),
    (ValueError, "zone needs cron", {"name": "n", "every": 1, "zone": "UTC"}),
    (ValueError, "at most 49 days", {"name": "n", "window": timedelta(days=50)}),
    (ValueError, "priority must be 0 to 9", {"priority": 10}),
    (broky.EnqueueRejectedError, "1 to 256 bytes", {"name": ""}),
    (broky.EnqueueRejectedError, "need the name", {"every": 1}),
    (broky.EnqueueRejectedError, "100 ms to 366 days", {"name": "n", "every": 0}),
    (broky.EnqueueRejectedError, "100 ms to 366 days", {"name": "n", "every": math.inf}),
    (broky.EnqueueRejectedError, "no cron expression", {"name": "n", "cron": "61 * * * *"}),
    (broky.EnqueueRejectedError, "no time zone", {"name": "n", "cron": "* * * * *", "zone": "Europe/Bonn"}),
    (broky.EnqueueRejectedError, "366", {"delay": math.inf}),
    (broky.EnqueueRejectedError, "366", {"name": "n", "every": 1, "delay": math.inf}),
]
WRONG_CALLS = [
    (TypeError, "payload must be str or bytes, not dict", lambda client: client.enqueue("mail", {})),
    (TypeError, "name must be str", lambda client: client.enqueue(None, "x")),
    (TypeError, "a list of payloads, not str", lambda client: client.enqueue_many("mail", "xy")),
    (TypeError, "a pair", lambda client: client.enqueue_many("mail", ["x", ("y", "z")])),
    (TypeError, "payload must be", lambda client: client.enqueue_many("mail", ["x", 5])),
    (broky.EnqueueRejectedError, "limit", lambda client: client.enqueue("mail", b"x" * (2 << 20))),
    (broky.EnqueueRejectedError, "limit", lambda client: client.enqueue("mail", b"x" * (20 << 20))),
    (broky.EnqueueRejectedError, "name", lambda client: client.enqueue("", "x")),
    (TypeError, "name must be str", lambda client: client.cancel("mail", None)),
    (broky.GroupError, "1 to 256 bytes", lambda client: client.job("mail", "")),
    (broky.GroupError, "other", lambda client: client.cancel("other", "n")),
    (broky.GroupError, "other", lambda client: client.take("other")),
    (ValueError, "timeout must be zero or more", lambda client: client.take("mail", -1)),
    (TypeError, "rate must be a number", lambda client: client.update_group("mail", rate="fast")),
    (TypeError, "rate must be a number", lambda client: client.update_group("mail", rate=False)),
    (ValueError, "rate must be zero or more", lambda client: client.update_group("mail", rate=math.nan)),
    (broky.GroupError, "rate", lambda client: client.update_group("mail", rate=1e9)),
    (broky.GroupError, "idle", lambda client: client.create_queue("other", idle=0.5)),
]


@pytest.mark.parametrize(("error", "text", "options"), WRONG_OPTIONS)
def test_wrong_option_is_named_and_enqueues_nothing(client, error, text, options):
    with pytest.raises(error, match=text):
        client.enqueue("mail", "x", **options)
    assert counts(client) == {}


def test_wrong_calls_are_named_and_enqueue_nothing(client):
    for error, text, call in WRONG_CALLS:
        with pytest.raises(error, match=text):
            call(client)
    assert counts(client) == {}
    client.close()
    for call in (client.enqueue, client.job, client.cancel):
        with pytest.raises(broky.ClosedError):
            call("mail", "x")
