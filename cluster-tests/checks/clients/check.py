"""Runs the same scenarios with the packages for TypeScript and Go, on nodes with four workers.

    scripts/check clients [--binary target/release/broky] [PART...]

The packages are installed outside the checkout. scripts/check client-packages has the checks that need no node.
"""

from __future__ import annotations

import hashlib
import json
import signal
import socket
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from checks.clients import bad_links, joined, progress, tls
from checks.clients.language_load import Load, ask, wait_until_empty
from checks.clients.languages import Call, Client, Driver, install_go, install_typescript, run
from checks.nodes import FOUR_WORKERS, Cluster, Node, Processes, get, port_of, post, wait_for
from checks.script import ROOT, new_parser, side_by_side

FROZEN_SECONDS_MAX = 5
# The nodes freeze in turn, until each language has had a subscriber at a frozen node.
ROUNDS_MAX = 4
COMMANDS: dict[str, list[str]] = {}  # the driver of each language


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART")
    parser.add_argument("--timed", action="store_true", help=f"on a quiet host: a frozen node may cost {FROZEN_SECONDS_MAX} s")
    options = parser.parse_args()
    parts = {part.__name__: partial(part, options.binary) for part in (kills, calls, links, bad_input, security, services)}
    parts["variables"] = partial(tls.check, options.binary, COMMANDS)
    parts["progress"] = partial(progress.check, options.binary, COMMANDS)
    parts["joined"] = partial(joined.check, options.binary, COMMANDS)
    parts["joined_faults"] = partial(joined.through_faults, options.binary, COMMANDS)
    parts["freezes"] = partial(freezes, options.binary, options.timed)
    with Processes() as owner, ThreadPoolExecutor() as pool:
        typescript = pool.submit(install_typescript, owner.folder / "typescript")
        COMMANDS.update(go=install_go(owner.folder / "go"), typescript=typescript.result())
        has_passed = side_by_side({name: parts[name] for name in options.parts or parts})
    sys.exit(0 if has_passed else 1)


def drivers(cluster: Cluster, **variables: str) -> list[Driver]:
    return [Driver(cluster, language, command, **variables) for language, command in COMMANDS.items()]


def for_each_language(cluster: Cluster, *scenarios: Callable[[Client], None]) -> None:
    """Runs all scenarios with all languages at the same time."""
    with ThreadPoolExecutor(2 * len(scenarios)) as pool:
        running = [pool.submit(scenario, Client(driver, cluster.clients)) for driver in drivers(cluster) for scenario in scenarios]
    for scenario in running:
        scenario.result()


def kills(binary: str) -> str:
    with Cluster(binary, *FOUR_WORKERS) as cluster:
        loads = [Load(cluster, driver) for driver in drivers(cluster)]
        for node in cluster.nodes:
            cluster.wait_until_may_stop(node)
            for load in loads:
                load.wait_for_progress()
            node.kill()
            for load in loads:
                load.wait_for_progress()
            cluster.start()
        counts = [load.finish() for load in loads]
        restart_empty(cluster, loads)
    return f"{counts} messages and jobs arrived through the death of each node, and the loss of all nodes was reported"


def restart_empty(cluster: Cluster, loads: list[Load]) -> None:
    creators = [load.client("work", "again", create=True) for load in loads]
    for load, creator in zip(loads, creators):
        load.client("enqueue", "again", "before", create=True).result()
        creator.expect("done")
    for node in cluster.nodes:
        node.kill()
    cluster.start()
    for load, creator in zip(loads, creators):
        load.client("push", "log.0", "anew").result()
        assert load.subscriber.expect("gap") == ["NEW_CLUSTER"], load.subscriber.events["gap"]
        wait_for(f"{load.subscriber.what} continues", partial(load.subscriber.times.get, "anew"))
        load.worker.failure("GROUP_MISMATCH", load.client.own("jobs"), cause="NO_SUCH_GROUP")
        load.client("enqueue", "jobs", "lost").failure("GROUP_MISMATCH", load.client.own("jobs"), cause="NO_SUCH_GROUP")
        wait_for(f"{creator.what} creates its queue again", partial(ask, load.client, "again", "counts"))
        load.client("enqueue", "again", "after").result()
        assert creator.expect("done", 2)[-1] == "after"
        assert "NO_SUCH_GROUP" in [error["cause"] for error in creator.events["error"]], creator.events["error"]


def freezes(binary: str, is_timed: bool) -> str:
    with Cluster(binary, *FOUR_WORKERS) as cluster:
        loads = [Load(cluster, driver) for driver in drivers(cluster)]
        best: dict[str, float] = {}
        for trial in range(ROUNDS_MAX * len(cluster.nodes)):
            for case, seconds in freeze(cluster, cluster.nodes[trial % len(cluster.nodes)], loads).items():
                best[case] = min(seconds, best.get(case, seconds))
            if len(best) == 2 * len(loads):
                break
        else:
            raise AssertionError(f"the freezes have covered only {list(best)}")
        assert not is_timed or max(best.values()) <= FROZEN_SECONDS_MAX, f"a frozen node costs {best} seconds"
        # A node that has just thawed reports an old end of the log.
        for node in cluster.nodes:
            cluster.wait_until_may_stop(node)
        counts = [load.finish() for load in loads]
    costs = ", ".join(f"{case} {seconds:.1f} s" for case, seconds in best.items())
    return f"{counts} messages and jobs arrived through {trial + 1} freezes, which cost: {costs}"


def freeze(cluster: Cluster, node: Node, loads: list[Load]) -> dict[str, float]:
    """Returns the seconds that a frozen node has cost its subscribers, and new subscribers that try it first."""
    cluster.wait_until_may_stop(node)
    for load in loads:
        load.wait_for_progress()
    other = next(it for it in cluster.nodes if it is not node)
    report = node.report("/subscribers")["subscribers"]
    here = json.dumps([it for it in report if it["node"] == node.name])
    hit = [load for load in loads if load.client.own("log.*") in here]
    node.send_signal(signal.SIGSTOP)
    begun = time.monotonic()
    # Each client starts at a random server, so some of these begin with the frozen one.
    servers = [node.address, other.address]
    fresh = [[Client(load.client.driver, servers)("subscribe", "fresh") for _ in range(12)] for load in loads]
    probe = f"probe {begun}"
    lines = [{"key": load.client.own("log.probe"), "payload": probe} for load in loads]
    wait_for("the probe is committed", lambda: post(other.address, "/v1/push", lines, Idempotency_Key=probe)[0] == 200)
    costs = {}
    for load in hit:
        wait_for(f"{load.subscriber.what} leaves the frozen node", partial(load.subscriber.times.get, probe), 20)
        costs[f"{load.client.driver.language} open"] = load.subscriber.times[probe] - begun
    for load, subscribers in zip(loads, fresh):
        for subscriber in subscribers:
            subscriber.expect("ready")
            subscriber.stop()
        costs[f"{load.client.driver.language} new"] = max(it.times["ready"] for it in subscribers) - begun
        load.wait_for_progress()
    # The node now handles the requests that the clients have given up.
    node.send_signal(signal.SIGCONT)
    cluster.wait_until_ready()
    return costs


class Proxy(BaseHTTPRequestHandler):
    """Passes each request to a node, and drops the answer to its first attempt. The queue `mute` gets no answers."""

    node: str
    seen: set[tuple[str, bytes]]

    def do_POST(self) -> None:
        request = (self.path, self.rfile.read(int(self.headers["content-length"])))
        with suppress(OSError, HTTPException):
            connection = HTTPConnection(self.node, timeout=60)
            connection.request("POST", *request)
            answer = connection.getresponse()
            body = answer.read()
            if request in self.seen and "mute" not in self.path:
                self.wfile.write(f"HTTP/1.0 {answer.status} -\r\ncontent-length: {len(body)}\r\n\r\n".encode() + body)
            self.seen.add(request)


class DeafNode(BaseHTTPRequestHandler):
    """Sends subscribers to a node, and rejects their reports of progress."""

    node: str

    def do_GET(self) -> None:
        self.wfile.write(f"HTTP/1.0 307 -\r\nlocation: http://{self.node}{self.path}\r\n\r\n".encode())

    def do_POST(self) -> None:
        self.wfile.write(b"HTTP/1.0 404 -\r\n\r\n")


def stand_in(cluster: Cluster, handler: type[BaseHTTPRequestHandler]) -> str:
    """Starts a server in front of the first node, and returns its address."""
    address = cluster.free_address()
    bound = type(handler.__name__, (handler,), {"node": cluster.clients[0], "seen": set()})
    threading.Thread(target=ThreadingHTTPServer(("127.0.0.1", port_of(address)), bound).serve_forever, daemon=True).start()
    return address


def calls(binary: str) -> str:
    with Cluster(binary, *FOUR_WORKERS, size=1) as cluster:
        lossy = partial(lost_answers, stand_in(cluster, Proxy))
        deaf = partial(failed_reports, stand_in(cluster, DeafNode))
        for_each_language(cluster, values, resume, names, slow_job, partial(lost_job, cluster), clean_stop, verdicts, lossy, deaf)
    return "values, resuming, names, schedules, slow and lost jobs, a clean stop, failing handlers and lost answers"


def failed_reports(address: str, client: Client) -> None:
    """A failed report of progress must not disturb a subscriber."""
    subscriber = Client(client.driver, [address]).subscribe("unreported")
    client("push", "unreported", "x").result()
    assert subscriber.expect("message") == ["x"]


def values(client: Client) -> None:
    key = "a/b?c=%ü +"
    every_byte = "".join(map(chr, range(256)))
    assert client("value", key).result() is None
    first = client("setValue", key, every_byte, ifAbsent=True).result()
    assert client("value", key).result() == {"payload": every_byte, "offset": first}
    client("setValue", key, "x", ifAbsent=True).failure("SEQUENCE_TOO_LOW", "value", cause="CONDITION_FAILED", unknown=False)
    client("setValue", key, "\xef\xbb\xbfsecond", ifOffset=first).result()
    client("setValue", key, "x", ifOffset=first).failure("SEQUENCE_TOO_LOW", "value", cause="CONDITION_FAILED")
    client("setValue", key, "apart", partition="p").result()
    assert client("value", key, partition="p").result()["payload"] == "apart"
    assert sorted(client("values", "a/*").result()) == ["apart", "\xef\xbb\xbfsecond"]
    client("setValue", "cached", "x", evictable=True).result()
    assert '"evictable":true' in (get(client.settings["servers"][0], f"/v1/values?pattern={client.own('cached')}") or "")
    subscriber = client.subscribe("a/*", **{"from": "latest"})
    subscriber.expect("message", 2)
    client("setValue", key, "").result()
    assert subscriber.expect("message", 3)[2] == "" and client("value", key).result() is None


def resume(client: Client) -> None:
    first = client.subscribe("resume")
    client("push", "resume", "seen").result()
    first.expect("message")
    position = first.stop()
    # More calls than a client has producers.
    for push in [client("push", "resume", str(number)) for number in range(50)]:
        push.result()
    second = client.subscribe("resume", after=position)
    wait_for(f"{second.what} continues", lambda: second.times.keys() >= set(map(str, range(50))))


def names(client: Client) -> None:
    hour = 3_600_000
    assert client("enqueue", "named", "old", name="a", delayMs=hour, create=True).result() == "added"
    assert client("enqueue", "named", "other", name="a").result() == "ignored"
    assert client("enqueue", "named", "new", name="a", replace=True, delayMs=50, headers={"h": "a=b"}).result() == "replaced"
    client("enqueue", "named", "never", name="b", dueMs=int(time.time() * 1000) + hour).result()
    client("enqueue", "named", "yearly", name="c", cron="0 0 29 2 *", zone="Europe/Berlin").result()
    assert ask(client, "named", "jobs?name=c")["jobs"][0]["schedule"] == {"cron": "0 0 29 2 *", "zone": "Europe/Berlin"}
    assert [client("cancel", "named", name=name).result() for name in "bbc"] == ["cancelled", "missing", "cancelled"]
    worker = client("work", "named")
    (run,) = worker.expect("run")
    assert (run["payload"], run["attempt"], run["name"], run["headers"]["h"]) == ("new", 1, "a", "a=b"), run
    client("enqueue", "named", "window", name="w", windowMs=hour).result()
    wait_until_empty(client, "named")
    assert client("enqueue", "named", "window", name="w", windowMs=hour).result() == "ignored"
    client("enqueue", "named", "tick", name="d", everyMs=100).result()
    assert worker.expect("done", 5)[:5] == ["new", "window", "tick", "tick", "tick"]
    client("cancel", "named", name="d").result()
    wait_until_empty(client, "named")
    worker.stop()


def slow_job(client: Client) -> None:
    client("createQueue", "slow", ackDeadlineMs=9000).result()
    worker = client("work", "slow", concurrency=2)
    client("enqueue", "slow", "sleep 20000").result()
    worker.expect("done")
    wait_until_empty(client, "slow")
    assert len(worker.events["run"]) == 1 and not final_errors(worker), f"{worker.what}: {worker.events}"


def final_errors(worker: Call) -> list[dict[str, object]]:
    """On a busy machine, a worker also reports a node that is silent for a moment."""
    return [error for error in worker.events["error"] if not error.get("retry")]


def lost_job(cluster: Cluster, client: Client) -> None:
    """A worker is paused beyond the deadline. Its handler must learn of the loss, or else it runs for ten minutes."""
    paused = Driver(cluster, client.driver.language, COMMANDS[client.driver.language])
    client("createQueue", "paused", ackDeadlineMs=1000, maxAttempts=1).result()
    client("enqueue", "paused", "sleep 600000").result()
    worker = Client(paused, cluster.clients)("work", "paused")
    worker.expect("run")
    paused.process.send_signal(signal.SIGSTOP)
    wait_for("the deadline passes", lambda: ask(client, "paused", "counts").get("running") == 0)
    # Before its first extension, the job may not have arrived. It then uses no attempt, and would run again.
    assert post(cluster.clients[0], f"/v1/groups/{client.own('paused')}/jobs/delete?state=waiting")[0] == 200
    paused.process.send_signal(signal.SIGCONT)
    worker.stop()
    assert "STALE_RECEIPT" in [error.get("cause") for error in worker.events["error"]], f"{worker.what}: {worker.events}"


def fair_turns(client: Client) -> None:
    client("createQueue", "fair", fair=2).result()
    client("updateQueue", "fair", fair=False).result()
    assert client("createQueue", "fair", fair=2).fails(), "the update has not changed the queue"
    for tenant in "aaab":
        client("enqueue", "fair", f"sleep 1 {tenant}", partition=tenant).result()
    client("updateQueue", "fair", fair=True).result()
    worker = client("work", "fair")
    worker.expect("run", 4)
    worker.stop()
    assert [run["payload"][-1] for run in worker.events["run"]] == list("abaa"), f"{worker.what}: {worker.events}"


def clean_stop(client: Client) -> None:
    client("createQueue", "stop").result()
    for number in range(5):
        client("enqueue", "stop", f"sleep 3000 {number}").result()
    worker = client("work", "stop", concurrency=3)
    worker.expect("run", 3)
    worker.stop()
    runs = len(worker.events["run"])
    counts = ask(client, "stop", "counts")
    assert len(worker.events["done"]) == runs, f"{worker.what} has left a running job"
    assert (counts["running"], counts["waiting"] + counts["scheduled"]) == (0, 5 - runs), counts
    assert worker.kinds[:4] == ["run", "run", "run", "done"], f"{worker.what} does not run 3 jobs at once: {worker.kinds}"


def verdicts(client: Client) -> None:
    client("createQueue", "verdicts", maxAttempts=2, backoffMs=10).result()
    for payload in ("fail", "panic", "postpone", "nack", "overdue", "backoff", "bury"):
        client("enqueue", "verdicts", payload).result()
    worker = client("work", "verdicts", concurrency=2)
    wait_until_empty(client, "verdicts")
    worker.stop()
    runs = Counter(run["payload"] for run in worker.events["run"])
    assert runs == {"fail": 2, "panic": 2, "postpone": 2, "nack": 2, "overdue": 2, "backoff": 2, "bury": 1}, f"{worker.what}: {runs}"
    assert not [error for error in final_errors(worker) if error.get("code")], f"a node has refused a settlement of {worker.what}"
    dead = {job["payload"]: "no luck" in job["error"] for job in ask(client, "verdicts", "jobs?state=dead")["jobs"]}
    assert dead == {"fail": True, "panic": True, "bury": True}, f"{worker.what}: {dead}"
    assert sum("no luck" in error["reason"] for error in worker.events["error"]) >= 4, worker.events["error"]


def lost_answers(proxy: str, client: Client) -> None:
    lossy = Client(client.driver, [proxy])
    subscriber = client.subscribe("lossy")
    lossy("push", "lossy", "same").result()
    lossy("pushMany", "lossy", ["same", "same"]).result()
    lossy("setValue", "lossy", "last", ifAbsent=True).result()
    client("push", "lossy", "end").result()
    wait_for(f"{subscriber.what} gets the end", lambda: "end" in subscriber.events["message"])
    assert subscriber.events["message"] == ["same", "same", "same", "last", "end"], f"{subscriber.what}: {subscriber.events}"
    for _ in range(2):
        assert lossy("enqueue", "lossy-jobs", "same", create=True).result() == "added"
    assert lossy("enqueue", "lossy-jobs", "same", name="a").result() == "added"
    assert lossy("cancel", "lossy-jobs", name="a").result() == "cancelled"
    assert ask(client, "lossy-jobs", "counts")["waiting"] == 2, f"{client.own('lossy-jobs')} has a job twice"
    Client(client.driver, [proxy], timeoutMs=5000)("enqueue", "mute", create=True).failure("UNREACHABLE", proxy, unknown=True)


def services(binary: str) -> str:
    with Cluster(binary, *FOUR_WORKERS, "--message-max", "4095KiB", size=1) as cluster:
        lossy = partial(lost_reply, stand_in(cluster, Proxy))
        for_each_language(cluster, partial(requests, cluster), lossy, large_payloads, ambiguous_cron, fair_turns)
        examples(cluster)
        for header in (b"PROXY TCP4 127.0.0.1 127.0.0.1 1 2\r\n", b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0"):
            with socket.create_connection(("127.0.0.1", port_of(cluster.clients[0])), 60) as connection:
                connection.sendall(header + b"GET /v1/values/k HTTP/1.0\r\n\r\n")
                assert b"turn off the PROXY protocol" in connection.makefile("rb").read(), f"{header!r} gets no hint"
    return "requests, replies, the pattern of a queue, the largest payloads, the examples, and the hints for cron and PROXY"


def requests(cluster: Cluster, client: Client) -> None:
    client("createQueue", "service", pattern=client.own("echo/*")).result()
    client("request", "echo/a", timeoutMs=100).failure("TIMED_OUT", "no reply", unknown=True)
    responder = client("respond", "service")
    for payload in ("", "\0\xff"):
        assert client("request", "echo/a", payload, timeoutMs=60_000).result() == payload
    client("request", "echo/a", "fail", timeoutMs=60_000).failure("FAILED", "no luck", retry=False)
    assert "tea" in cluster.output("request", client.own("echo/a"), "tea", "--timeout", "60")
    client("push", "echo/a", "x", headers={"broky-reply-to": "orders"}).result()
    wait_for(f"{responder.what} replies only to inboxes", lambda: "no inbox" in str(responder.events["error"]))
    wait_for("no responder is reported", lambda: client("request", "nobody").failure("TIMED_OUT", "")["cause"] == "NO_RESPONDER")


def lost_reply(proxy: str, client: Client) -> None:
    """The proxy would pass the answer to a second attempt."""
    Client(client.driver, [proxy])("request", "once", timeoutMs=100).failure("UNREACHABLE", proxy, unknown=True)


def large_payloads(client: Client) -> None:
    assert client("pushMany", "zeros", ["\0" * 400_000] * 2).result() == 2
    largest = "\xff" + "x" * 4_000_000
    offset = client("setValue", "largest/a", largest, partition="p", ifAbsent=True).result()
    assert client("value", "largest/a", partition="p").result() == {"payload": largest, "offset": offset}
    client("setValue", "largest/a", largest, partition="p", ifAbsent=True).failure("SEQUENCE_TOO_LOW", "", cause="CONDITION_FAILED")


def ambiguous_cron(client: Client) -> None:
    client("enqueue", "weekly", "report", name="a", cron="0 15 10 ? * 2", create=True).failure("MALFORMED", "from Quartz")


def examples(cluster: Cluster) -> None:
    run(ROOT / "examples", "go", "build", "-ldflags=-s -w", "-o", cluster.folder / "worker", "worker.go")
    commands = {"node": [COMMANDS["typescript"][0], str(ROOT / "examples/worker.mjs")], "go": [str(cluster.folder / "worker")]}
    for queue, command in commands.items():
        cluster.spawn([*command, queue], env={"BROKY_SERVER": cluster.clients[0]})
        wait_for(f"the example for {queue} creates its queue", partial(get, cluster.clients[0], f"/v1/groups/{queue}/counts"))


def links(binary: str) -> str:
    def paused_take(client: Client) -> None:
        bad_links.paused_take(Driver(cluster, client.driver.language, COMMANDS[client.driver.language]), client)

    with Cluster(binary, *FOUR_WORKERS, "--vbuckets", "64", size=1) as cluster:
        proxies = (bad_links.CutsJoins, bad_links.BuffersJoins, bad_links.BeginsToBufferJoins)
        slow = (bad_links.slow_upload, bad_links.slow_download, bad_links.slow_take)
        joins = [partial(bad_links.disturbed_join, it) for it in proxies]
        for_each_language(cluster, *slow, *joins, bad_links.early_start, bad_links.lost_take, paused_take)
    return "a slow link, a lost answer, a pause, and a proxy that cuts or buffers a worker's stream cost no call and no attempt"


def bad_input(binary: str) -> str:
    with Cluster(binary, *FOUR_WORKERS, "--message-max", "64KiB", size=1) as cluster:
        absent = partial(no_node, cluster.free_address())
        for_each_language(cluster, absent, too_large, full_queue, mistakes, full_values, stuck_handlers)
    return "no node, large messages, a full queue, mistyped names, full values and stuck handlers give typed errors"


def no_node(address: str, client: Client) -> None:
    alone = Client(client.driver, [address], timeoutMs=5000)
    for call in [alone(name, "k", "x") for name in ("push", "enqueue", "value", "subscribe")]:
        call.failure("UNREACHABLE", address, retry=True)
    worker = alone("work", "k")
    assert [error["code"] for error in worker.expect("error", 2)[:2]] == ["UNREACHABLE"] * 2
    worker.stop()


def too_large(client: Client) -> None:
    large = "x" * 70_000
    # On a busy machine, a first attempt can time out. Its outcome is then unknown.
    wait_for("a certain rejection", lambda: not client("push", "large", large).failure("MESSAGE_TOO_LARGE", "bytes", retry=False)["unknown"])
    client("enqueue", "large-jobs", large, create=True).failure("MESSAGE_TOO_LARGE", "bytes")
    client("pushMany", "large", ["a", large, "b"]).failure("MESSAGE_TOO_LARGE", "bytes", codes=["", "MESSAGE_TOO_LARGE", ""])
    client("push", "large", "x" * 5_000_000).failure("BATCH_TOO_LARGE", "bytes")
    client("push", "large", "c").result()
    assert client.subscribe("large", **{"from": "earliest"}).expect("message", 3) == ["a", "b", "c"]


def full_queue(client: Client) -> None:
    client("createQueue", "full", backlogMax=65_536).result()
    for name in ("enqueue", "push"):
        accepted = 0
        while not (call := client(name, "full", "x" * 10_000)).fails():
            accepted += 1
            assert accepted < 1000, f"{call.what} never fails"
        call.failure("BACKLOG_FULL", client.own("full"), retry=True)
        assert name == "push" or ask(client, "full", "counts")["waiting"] == accepted
    worker = client("work", "full")
    wait_until_empty(client, "full")
    # The rejected push must not hold this one back.
    wait_for(f"{client.own('full')} accepts a push", lambda: not client("push", "full", "again").fails())
    wait_for(f"{worker.what} gets the job", lambda: "again" in worker.events["done"])


def mistakes(client: Client) -> None:
    for name in ("work", "enqueue"):
        client(name, "mial").failure("GROUP_MISMATCH", client.own("mial"), cause="NO_SUCH_GROUP", retry=False)
    client("work", "no group").failure("MALFORMED", "name")
    client("enqueue", "cron", name="a", cron="61 * * * *", create=True).failure("MALFORMED", "cron")
    client("subscribe", "k", after="no id").failure("MALFORMED", "id")


def full_values(client: Client) -> None:
    # The values of one partition share the memory of one worker.
    for number in range(1000):
        call = client("setValue", f"value.{number}", "x" * 60_000, partition="p")
        if call.fails():
            break
    call.failure("RETAINED_FULL", "retained", retry=False)
    assert client("value", f"value.{number}", partition="p").result() is None


def stuck_handlers(client: Client) -> None:
    client("createQueue", "stuck", timeLimitMs=10, maxAttempts=1).result()
    client("pushMany", "stuck", ["hang never"] * 130).result()
    worker = client("work", "stuck", concurrency=10)
    wait_for(f"{worker.what} reports its bound", lambda: "HANDLERS_STUCK" in [it["code"] for it in worker.events["error"]])
    worker.stop()
    assert 110 <= len(worker.events["run"]) < 120, f"{worker.what} runs {len(worker.events['run'])} handlers"


def security(binary: str) -> str:
    cluster = Cluster(binary, *FOUR_WORKERS, size=1)
    token = "right-" + "0" * 32
    cluster.use_access(access(token))
    authority = str(cluster.use_tls() / "ca.pem")
    servers = [f"https://{cluster.clients[0]}"]
    with cluster:
        trusting = drivers(cluster, NODE_EXTRA_CA_CERTS=authority, SSL_CERT_FILE=authority, BROKY_TOKEN=token)
        for driver in trusting:
            for wrong in (Client(driver, servers, token="wrong"), Client(driver, servers, tokens=["wrong"])):
                for name in ("push", "enqueue", "value", "subscribe", "work"):
                    wrong(name, "own", "x").failure("UNAUTHENTICATED", "token", retry=False)
            client = Client(driver, servers)
            client("push", "foreign", "x").failure("DENIED", "app may not push")
            client("subscribe", "foreign").failure("DENIED", "foreign")
            subscriber = client.subscribe("own")
            client("push", "own", "accepted").result()
            assert subscriber.expect("message") == ["accepted"]
        change_token(cluster, [Client(driver, servers, tokens=[token, "next"]) for driver in trusting], Client(trusting[0], servers))
        for driver in drivers(cluster):
            call = Client(driver, servers, token=token, timeoutMs=5000)("push", "own", "x")
            call.failure("UNREACHABLE", cluster.clients[0])
    return "TLS with the platform's variables, tokens, their functions, and missing permissions"


def access(token: str) -> str:
    keys = '["go.own", "typescript.own"]'
    return f'[users.app]\ntoken = "sha256:{hashlib.sha256(token.encode()).hexdigest()}"\npush = {keys}\nsubscribe = {keys}\n'


def change_token(cluster: Cluster, renewing: list[Client], fixed: Client) -> None:
    """Clients with a token function continue when their token becomes invalid."""
    subscribers = [client.subscribe("own") for client in renewing]
    cluster.use_access(access("next"))
    wait_for("the old token is refused", lambda: fixed("value", "own").fails())
    for client, subscriber in zip(renewing, subscribers):
        client("push", "own", "renewed").result()
        assert subscriber.expect("message") == ["renewed"]
