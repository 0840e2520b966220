"""Consumer groups, and requests, with the blocking client."""

import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta, timezone

import broky
import pytest
from conftest import SECONDS, until


def test_block_acks_and_exception_nacks(client):
    member = client.group("work", "jobs")
    client.push("jobs", "first")
    with pytest.raises(ZeroDivisionError), member.receive(SECONDS):
        _ = 1 / 0
    with member.receive(SECONDS) as job:
        assert (job.text, job.attempt) == ("first", 2)
    member.close()
    client.push("jobs", "second")
    assert client.group("work").receive(SECONDS).text == "second"


def test_first_settlement_counts(client):
    member, letters = client.group("work", "jobs", dead_letter_key="dead", max_attempts=5), client.subscribe("dead")
    client.push("jobs", "poison")
    with member.receive(SECONDS) as job:
        job.nack(delay=0.01)
    member.receive(SECONDS)  # nacked, because nothing refers to it
    with member.receive(SECONDS) as job:
        assert job.attempt == 3
        job.dead_letter()
    assert letters.receive(SECONDS).text == job.text == "poison"


@pytest.mark.parametrize("is_in_block", [True, False])
def test_only_a_block_extends_the_deadline(client, is_in_block):
    slow = client.group("work", "jobs", ack_deadline=0.6, credit=1)
    client.push("jobs", "long")
    job = slow.receive(SECONDS)
    other = client.group("work")
    if is_in_block:
        with job, pytest.raises(broky.ReceiveTimeoutError):
            other.receive(2)
    else:
        assert other.receive(SECONDS).attempt > 1


@pytest.mark.parametrize(("error", "letters"), [(KeyboardInterrupt, 0), (ValueError, 1)])
def test_interrupted_member_uses_no_attempt(client, error, letters):
    dead = client.subscribe("dead")
    with contextlib.suppress(error), client.group("work", "jobs", max_attempts=1, dead_letter_key="dead") as member:
        client.push("jobs", "open")
        job = member.receive(SECONDS)
        raise error
    assert (dead if letters else client.group("work")).receive(SECONDS).text == job.text


def test_group_is_created_updated_and_moved(client):
    created = client.create_group("work", "jobs.*", mode="key_affinity", ack_deadline=timedelta(seconds=7))
    assert created.definition.options["ack_deadline_ms"] == "7000"
    client.push("jobs.a", "early")
    member = client.group("work", weight=2, name="tester")
    member.receive(SECONDS).ack()
    updated = client.update_group("work", ["jobs.*", "more"], backlog_max=1 << 20).definition
    assert updated.patterns == ["jobs.*", "more"] and updated.options["mode"] == "key_affinity"
    until(lambda: member.definition == updated)
    for to in ("earliest", 3600, datetime.now(timezone.utc) - timedelta(hours=1)):
        client.seek_group("work", to)
        with member.receive(SECONDS) as job:
            assert job.text == "early"
    assert client.seek_group("work", "live").definition.seeks == 4


def test_other_options_are_refused(client):
    client.create_group("work", "jobs")
    for call in (lambda: client.group("work", "other"), lambda: client.update_group("absent", max_attempts=0)):
        with pytest.raises(broky.GroupError) as raised:
            call()
        assert raised.value.code == "GROUP_MISMATCH"


def test_full_backlog_slows_the_producer_down(client):
    client.create_group("work", "jobs", backlog_max=64 << 10, when_full="reject")
    producer, pushed = client.producer(), 0
    while producer.back_pressure is None:
        assert pushed < 10_000
        producer.push("jobs", b"x" * 2000)
        pushed += 1
        time.sleep(0.002)
    assert "work" in producer.back_pressure
    impatient = client.producer(on_backlog_full="fail_one")
    with pytest.raises(broky.PushRejectedError) as raised:
        while True:
            impatient.send("jobs", b"x" * 2000)
            pushed += 1
    assert (raised.value.code, raised.value.retryable) == ("BACKLOG_FULL", True)
    member = client.group("work")
    for _ in range(pushed):
        member.receive(SECONDS).ack()
    assert producer.flush().rejected == 0


def test_subscriber_replies(client):
    requests = client.subscribe("price")

    def respond():
        request = requests.receive(SECONDS)
        client.reply(request, request.headers["unit"] + request.payload)
        client.reply_error(requests.receive(SECONDS), "sold out")

    threading.Thread(target=respond).start()
    assert client.request("price", "17", headers={"unit": "$"}).text == "$17"
    with pytest.raises(broky.ResponderError, match=r"^sold out$"):
        client.request("price", "tea")
    with pytest.raises(broky.NoReplyError):
        client.request("nobody", "", timeout=0.5)
    client.push("price", "no request")
    with pytest.raises(broky.RequestError, match="not a request"):
        client.reply(requests.receive(SECONDS), "")


def test_exception_in_a_handler_reaches_the_requester_and_the_log(client, caplog):
    answers = {"good": "yes", "wrong type": 17}
    client.create_group("service", "ask")
    server = threading.Thread(target=client.serve, args=("service", "ask", lambda request: answers[request.text]))
    server.start()
    client.push("ask", "no request")
    with pytest.raises(broky.ResponderError, match="KeyError: 'bad'"):
        client.request("ask", "bad")
    with pytest.raises(broky.ResponderError, match="payload must be str or bytes, not int"):
        client.request("ask", "wrong type")
    assert client.request("ask", "good").text == "yes"
    assert "Traceback" in caplog.text and "it is not a request" in caplog.text
    client.close()
    until(lambda: not server.is_alive())


@pytest.mark.parametrize("mode", ["key_affinity", "exclusive"])
def test_failure_keeps_the_order_of_work(client, mode):
    member, done = client.group("work", "jobs", mode=mode), []
    for number in range(1, 6):
        client.push("jobs", str(number))
    member.receive(SECONDS).nack()
    for _ in range(5):
        with member.receive(SECONDS) as job:
            done.append(job.text)
    assert done == ["1", "2", "3", "4", "5"]


def test_job_that_always_fails_starves_no_other(client):
    member, attempts = client.group("work", "jobs", credit=1), 0
    client.push("jobs", "poison")
    client.push("jobs", "good")
    while (job := member.receive(SECONDS)).text == "poison":
        attempts += 1
        assert attempts < 10
        job.nack()


def test_idle_member_gets_the_jobs_that_wait_in_a_busy_one(client):
    busy = client.group("work", "jobs")
    for number in range(10):
        client.push("jobs", str(number))
    with busy.receive(SECONDS):
        idle = client.group("work")
        for _ in range(9):
            with idle.receive(SECONDS) as job:
                assert job.attempt == 1


def test_job_that_expires_inside_a_member_is_skipped(client):
    member = client.group("work", "jobs")
    client.push("jobs", "stale", ttl=0.3)
    client.push("jobs", "fresh")
    time.sleep(0.8)
    assert member.receive(SECONDS).text == "fresh"


def test_serve_begins_no_request_whose_caller_has_given_up(client):
    begun, may_end = [], threading.Event()

    def handle(request):
        begun.append(request.text)
        may_end.wait(SECONDS)
        return "done"

    client.group("service", "ask").close()
    with ThreadPoolExecutor(21) as pool:
        threading.Thread(target=client.serve, args=("service", "ask", handle), daemon=True).start()
        slow = pool.submit(client.request, "ask", "slow", timeout=SECONDS)
        until(lambda: begun)
        stale = [pool.submit(client.request, "ask", "stale", timeout=1) for _ in range(20)]
        assert all(isinstance(request.exception(), TimeoutError) for request in stale)
        # A time to live begins at the node, a little later than the caller's timeout.
        with pytest.raises(TimeoutError):
            client.request("unserved", "", timeout=1)
        may_end.set()
        assert slow.result().text == client.request("ask", "fresh").text == "done"
    assert begun == ["slow", "fresh"]


def test_handler_that_never_returns_delays_no_other_job(client):
    hung = client.group("work", "jobs", ack_deadline=1)
    client.push("jobs", "first")
    stuck = hung.receive(SECONDS)
    client.push("jobs", "second")
    other, done = client.group("work"), set()
    while len(done) < 2:
        with other.receive(SECONDS) as job:
            done.add(job.text)
    assert done == {stuck.text, "second"}
