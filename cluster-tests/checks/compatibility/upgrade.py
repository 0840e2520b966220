"""Upgrades a cluster of the last release to this version, one node at a time and under load.

    scripts/check upgrade [--binary target/release/broky] [--old PATH]

Five nodes with four workers are upgraded as docs/upgrades.md says, each to another number of workers. No message, retained value,
position of a group or job of a backlog may be lost, and no subscriber may get a gap notice. With three copies on five nodes, each
node fetches history and values from the other version. Meanwhile, the new binary starts on the data directories of a stopped old
cluster, whose groups must return, and whose loss must be reported. At the end, the cluster must refuse an old node.
The check also covers:

    queues     Scheduled and enqueued jobs, dead letters, names, schedules, rates, a time limit and `fair` must survive.
    MQTT       So must the sessions' queues, their QoS 2 state, and stored bodies.
    packages   Programs on the released and on today's packages for TypeScript and Go run through the upgrade. They need go, node and npm.
    accidents  Two more clusters have an accident in the middle of their upgrade, and only an upgraded node keeps its copies. The
               status must report that loss beside an old node, after the last upgrade, and after a further restart.
    history    The files of a planned stop must load whole, and a set `--memory` must hold as much history.
    retries    Short tokens, and retries of each kind over HTTP and `PubSub`, must work at nodes of both versions, with and without users.
    causes     Nodes of both versions must name a missing group and a failed condition, whichever version decides.
    TLS        A cluster with TLS and users must upgrade with its present certificates.

The nodes advertise a port that refuses connections. A client therefore uses only the node that it was given, and this node
forwards its pushes. Clients of both versions take turns.
"""

from __future__ import annotations

import argparse
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol, TypeVar

from checks.clients.language_load import Background
from checks.compatibility.upgrade_bodies import Bodies
from checks.compatibility.upgrade_causes import check_causes
from checks.compatibility.upgrade_history import check_history, check_saved_files
from checks.compatibility.upgrade_jobs import EnqueuedJobs
from checks.compatibility.upgrade_limits import TimeLimits
from checks.compatibility.upgrade_packages import Programs, install_packages
from checks.compatibility.upgrade_retries import check_retries
from checks.compatibility.upgrade_schedules import StoredSchedules
from checks.compatibility.upgrade_secure import check_secure_cluster
from checks.mqtt.wire import PUBCOMP, PUBREC, PUBREL, Reason, connect, equal, publish_packet, resume, short, try_connect
from checks.nodes import Cluster, Node, Processes, get, post, wait_for
from checks.script import RELEASES, ROOT, need_binary, new_parser, run_part, side_by_side
from checks.traffic import KEYS, Client, Counts, Group, Producer, Reader, start_client

T = TypeVar("T")
RELEASE = RELEASES[-1]
TODAYS_LEVEL = 11  # see ring/src/level.rs
OLD_WORKERS = 4
NEW_WORKERS = (1, 4, 16, 2, 7)  # by node
MEMORY = "256MiB"  # enough for 16 workers, and no message is evicted
FEW_VBUCKETS = ("--vbuckets", "64")  # each one costs an unoptimized node time in each failover
TICK_SECONDS = 0.5  # of each producer. With 1,000 messages a second, five unoptimized nodes would saturate two cores
VALUES = 1000  # retained values before the upgrade
VALUES_PER_STAGE = 100  # replaced, and as many added
TAKEN = 200  # messages that a short-lived member of a group takes
# The groups of the stopped cluster: the pattern and the options of each.
DEFINITIONS: dict[str, tuple[str, dict[str, str]]] = {
    "plain": ("after.*", {}),
    "strict": ("after.1.*", {"mode": "key_affinity", "ack_deadline_ms": "70000", "max_attempts": "3", "dead_letter_key": "dead",
                             "backlog_max": "1048576", "when_full": "reject"}),
}


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--old", metavar="PATH", default=str(ROOT / "target/released" / RELEASE / "broky"),
                        help=f"the binary of the last release (default target/released/{RELEASE}/broky)")
    options = parser.parse_args()
    options.old = need_binary(options.old, "scripts/build-released last")
    version = subprocess.check_output([options.old, "--version"], text=True).strip()
    if RELEASE not in version:
        parser.error(f"{options.old} is {version}, but the last release is {RELEASE}")
    with Processes() as owner:
        # The compilers end before any node starts, so they take no time from a deadline.
        drivers = install_packages(owner.folder, RELEASE)
        parts = {"rolling": partial(check_rolling_upgrade, options, drivers), "stopped": partial(check_data_directories, options)}
        passed = side_by_side(parts)
    passed &= side_by_side({f"accident, {old} old": partial(check_accident, options, old) for old in (0, 1)})
    passed &= side_by_side({"saved": partial(check_saved_files, options.old, options.binary),
                            "history": partial(check_history, options.old, options.binary),
                            "causes": partial(check_causes, options.old, options.binary)})
    retries = partial(check_retries, options.old, options.binary, TODAYS_LEVEL)
    passed &= run_part("retries", partial(retries, has_users=False))
    passed &= run_part("retries of users", partial(retries, has_users=True))
    passed &= run_part("TLS and users", partial(check_secure_cluster, options.old, options.binary))
    sys.exit(0 if passed else 1)


class MixedCluster(Cluster):
    """A cluster that the old version founds, with data directories."""

    def __init__(self, options: argparse.Namespace, size: int, *flags: str) -> None:
        super().__init__(options.old, "--memory", MEMORY, *flags, size=size, has_data=True)
        self.add_flags("--advertise", self.free_address(), "--workers", str(OLD_WORKERS))
        self.old, self.new, self.size = options.old, options.binary, size

    def start_new(self, n: int) -> None:
        node = self.nodes[n]
        node.binary = self.new
        node.flags[node.flags.index("--workers") + 1] = str(NEW_WORKERS[n])
        node.start()

    def client(self, purpose: str, n: int, *arguments: str) -> Client:
        """Starts a command that uses only node `n`."""
        version, binary = (("old", self.old), ("new", self.new))[len(self.commands) % 2]
        name = f"{version}-{purpose}-at-n{n + 1}"
        return start_client(self, name, *arguments, "--quiet", "--timeout", "60", binary=binary, server=self.clients[n])

    def subscribe(self, purpose: str, n: int, *arguments: str) -> Client:
        return self.client(purpose, n, "sub", "--format", r"%k %p\n", *arguments)

    def retain(self, n: int, values: dict[str, str]) -> None:
        client = self.client("retain", n, "push", "--keyed", "--retain")
        client.write([f"{key}\t{value}" for key, value in values.items()])
        client.finish()

    def latest(self, n: int) -> dict[str, str]:
        return dict(self.subscribe("latest", n, "v.*", "--from", "latest", "--until-end").finish().take())

    def wait_for_values(self, n: int, values: dict[str, str]) -> None:
        """Reads single values at node `n`."""
        def has_value(key: str) -> bool:
            return get(self.clients[n], f"/v1/values/{key}") == values[key]

        for key in values:
            self.wait_for(f"n{n + 1} reads {key}", partial(has_value, key))

    def definition(self, group: str) -> tuple[Any, Any]:
        self.wait_for_group(group, f"group {group} runs", is_running=True)
        report = self.group(group)
        return report.get("patterns"), report.get("options")

    def check_definition(self, group: str, before: tuple[Any, Any]) -> None:
        """A group keeps its patterns and options. The new version may report more options."""
        patterns, options = self.definition(group)
        assert patterns == before[0] and options.items() >= before[1].items(), (
            f"group {group} has the definition {patterns, options}, not {before}"
        )


class Subject(Protocol):
    """A feature that the old cluster uses, and that the rolling upgrade must keep."""

    def use(self, n: int) -> None:
        """Uses the feature while node `n` and the nodes before it are upgraded. It runs in a thread of its own."""

    def check(self) -> str:
        """After the upgrade, fails unless everything is kept. Returns a description."""


class Backlog:
    """A group that has no member until all nodes are upgraded. Its jobs wait in its records."""

    NAME = "waiting"

    def __init__(self, cluster: MixedCluster) -> None:
        self.cluster = cluster
        self.pushed: Counts = Counter()
        cluster.create_group(self.NAME, "job.*", ack_deadline_ms="70000")
        self.definition = cluster.definition(self.NAME)
        self.add(0, "first")

    def add(self, n: int, prefix: str) -> None:
        """Pushes jobs through node `n`, and waits until the group has saved them."""
        producer = Producer(self.cluster.client("jobs", n, "push", "--keyed"), f"job.{prefix}")
        producer.push(5 * KEYS)
        producer.finish()
        self.pushed += producer.counts()
        key = f"job.{prefix}.".encode()
        self.cluster.wait_for("the group saves the jobs", lambda: self.records(n).count(key) >= producer.lines)
        jobs = sum(self.pushed.values())
        self.cluster.wait_for_group(self.NAME, f"{jobs} jobs wait", backlog_messages=jobs, is_stored=True, lost_messages=0)

    def records(self, n: int) -> bytes:
        """The records with the saved jobs, as node `n` delivers them."""
        pattern = f"!system/group/{self.NAME}/jobs/*"
        reader = self.cluster.client("records", n, "sub", pattern, "--from", "earliest", "--until-end", "--format", "payload")
        return reader.finish().out.read_bytes()

    def drain(self) -> str:
        self.cluster.check_definition(self.NAME, self.definition)
        group = Group(self.NAME)
        group.members.append(self.cluster.subscribe(self.NAME, 0, "job.*", "--group", self.NAME))
        group.wait_for_all(self.pushed)
        return f"a group without members kept all {len(group.deliveries)} jobs"


class Sleepers:
    """Scheduled jobs, dead letters, and messages for an MQTT session that is offline. Each step of the upgrade adds one of each."""

    NAME = "reminders"
    LARGE = 4096  # the cluster stores such a message apart from the queues

    def __init__(self, cluster: MixedCluster) -> None:
        self.cluster = cluster
        self.names: list[str] = []
        self.alarms: list[bytes] = []
        cluster.create_group(self.NAME, "remind.*", ack_deadline_ms="5000")
        connect(cluster.nodes[0], "sleeper", expiry=3600).subscribe("alarm").disconnect()
        self.add(0, "first")

    def add(self, n: int, name: str) -> None:
        """Adds them through node `n`."""
        self.names.append(name)
        for arguments in (("remind.later", "--delay", "1h"), ("remind.dead",)):
            producer = self.cluster.client("jobs", n, "push", *arguments)
            producer.write([name])
            producer.finish()
        address = self.cluster.clients[n]

        def has_buried() -> bool:
            """A coordinator that moves meanwhile can fail a call, or give the job out again."""
            for job in post(address, f"/v1/groups/{self.NAME}/take?wait_ms=200")[1].get("jobs", []):
                post(address, f"/v1/groups/{self.NAME}/dead-letter", [job["receipt"]])
            return self.cluster.group(self.NAME).get("dead_messages") == len(self.names)

        self.cluster.wait_for(f"the job {name} is a dead letter", has_buried)
        self.cluster.wait_for(f"n{n + 1} accepts MQTT", lambda: try_connect(self.cluster.nodes[n]) == Reason.SUCCESS)
        alarms = [name.encode(), name.encode().ljust(self.LARGE)]
        connect(self.cluster.nodes[n]).publish("alarm", *alarms)
        self.alarms += alarms

    def check(self) -> str:
        count = len(self.names)
        self.cluster.wait_for_group(self.NAME, "the jobs are kept", scheduled_messages=count, dead_messages=count, lost_messages=0)
        equal(resume(self.cluster.nodes[0], "sleeper").payloads(len(self.alarms)), self.alarms, "the session's queue")
        return f"{count} scheduled jobs and dead letters, and {len(self.alarms)} queued MQTT messages were kept"


class Exchanges:
    """Two MQTT sessions that go offline in the middle of their exchanges with QoS 2."""

    def __init__(self, cluster: MixedCluster) -> None:
        self.cluster = cluster
        receiver = connect(cluster.nodes[1], "receiver", expiry=3600).subscribe("meter", qos=2)
        sender = connect(cluster.nodes[2], "sender", expiry=3600)
        for packet_id, payload in ((7, b"released"), (8, b"unanswered")):
            sender.send(publish_packet("meter", payload, qos=2, packet_id=packet_id))
            sender.expect(PUBREC)
        self.released, self.unanswered = receiver.receive(), receiver.receive()
        receiver.step(PUBREC, self.released.id)
        receiver.expect(PUBREL)
        receiver.disconnect()
        sender.disconnect()

    def check(self) -> str:
        sender = resume(self.cluster.nodes[3], "sender")
        sender.send(publish_packet("meter", b"released", qos=2, packet_id=7))
        equal(sender.reason(PUBREC), Reason.SUCCESS, "the PUBREC of a repeated message")
        for packet_id in (7, 8):
            sender.step(PUBREL, packet_id)
            equal(sender.reason(PUBCOMP), Reason.SUCCESS, "the PUBCOMP")
        sender.publish("meter", b"last")
        receiver = resume(self.cluster.nodes[4], "receiver")
        equal(receiver.expect(PUBREL)[:2], short(self.released.id), "the repeated PUBREL")
        equal(receiver.receive(), self.unanswered._replace(is_repeat=True), "the repeated message")
        equal(receiver.receive().payload, b"last", "the next message")
        return "exchanges with QoS 2 continued"


class Work:
    """The clients of the rolling upgrade: a producer and a subscriber at each node, retained values, and two groups.

    The group `busy` has a member all the time. The group `parked` keeps a backlog, and only short-lived members take from it.
    """

    def __init__(self, cluster: MixedCluster) -> None:
        self.cluster = cluster
        nodes = range(cluster.size)
        self.producers = [Producer(cluster.client("producer", n, "push", "--keyed"), f"m.{n + 1}", TICK_SECONDS) for n in nodes]
        self.readers = [Reader(cluster.subscribe("subscriber", n, "m.*", "--from", "earliest")) for n in nodes]
        self.busy, self.parked = Group("busy"), Group("parked")
        self.values: dict[str, str] = {}

    def fill(self) -> None:
        self.retain(0, {f"v.{key}": "first" for key in range(VALUES)})
        for producer in self.producers:
            producer.push(5 * KEYS)
        self.catch_up()
        self.advance(self.busy, 0)
        self.advance(self.parked, 1)

    def start(self) -> None:
        self.join(self.busy, 2)
        for producer in self.producers:
            producer.thread.start()

    def pushed(self) -> Counts:
        return sum((producer.counts() for producer in self.producers), Counter())

    def catch_up(self) -> Counts:
        """Waits until every subscriber has all lines that were pushed so far, and returns their counts."""
        for producer in self.producers:
            producer.client.check()
        pushed = self.pushed()
        for reader in self.readers:
            reader.wait_for(pushed)
        self.busy.collect()
        return pushed

    def retain(self, n: int, values: dict[str, str]) -> None:
        self.cluster.retain(n, values)
        self.values.update(values)

    def change_values(self, n: int) -> None:
        """Replaces some values and adds others. Half of the first values stay as the old version stored them."""
        keys = range(n * VALUES_PER_STAGE, (n + 1) * VALUES_PER_STAGE)
        self.retain(n, {f"v.{key + added}": f"through n{n + 1}" for key in keys for added in (0, VALUES)})
        self.cluster.wait_for_values(n, {f"v.{key}": self.values[f"v.{key}"] for key in keys[::5]})

    def join(self, group: Group, n: int, *flags: str) -> Client:
        member = self.cluster.subscribe(group.name, n, "m.*", "--group", group.name, "--from", "earliest", *flags)
        group.members.append(member)
        return member

    def advance(self, group: Group, n: int) -> None:
        """Lets a member take a few messages, and waits until the group has stored that progress.

        The lead of vbuckets returns to an upgraded node. A coordinator that loses it drops the acknowledgements that it has not
        stored, and a member that has left cannot repeat them. Then another member tries again.
        """
        def coordinator() -> tuple[str, int] | None:
            """Once the group has stored the leave of its members: its node, and the acknowledgements that it has counted."""
            report = self.cluster.group(group.name)
            return (report["node"], report["acked_messages"]) if report.get("is_stored") and not report["members"] else None

        def take() -> bool:
            before = until(f"group {group.name} is stored", coordinator) if group.members else None
            member = self.join(group, n, "--count", str(TAKEN)).finish()
            after = until(f"group {group.name} stores its position", coordinator)
            is_stored = after[1] == TAKEN + (before[1] if before and before[0] == after[0] else 0)
            if not is_stored:
                print(f"{member.name}: the coordinator and its count of acknowledgements were {before}, and are {after}", flush=True)
            group.collect(member if is_stored else None)
            return is_stored

        wait_for(f"group {group.name} keeps its coordinator for {TAKEN} messages", take)

    def read_afresh(self, nodes: list[int], committed: Counts) -> list[Reader]:
        """Checks new subscriptions at these nodes: from the earliest offset, and with the latest values."""
        readers = [Reader(self.cluster.subscribe("earliest", n, "m.*", "--from", "earliest", "--until-end")) for n in nodes]
        latest = [self.cluster.subscribe("latest", n, "v.*", "--from", "latest", "--until-end") for n in nodes]
        for reader in readers:
            reader.client.finish()
            missing = reader.missing(committed)
            assert not missing, f"{reader.client.name} lacks {sum(missing.values())} messages, such as of {min(missing)}"
        for client in latest:
            values = client.finish().take()
            wrong = set(values) ^ self.values.items()
            assert not wrong, f"{client.name} has {len(wrong)} wrong or missing values, such as {min(wrong)}"
            assert len(values) == len(self.values), f"{client.name} got values twice"
        return readers

    def finish(self) -> str:
        """Ends the load, and checks that all readers and groups have exactly the acknowledged messages."""
        for producer in self.producers:
            producer.finish()
        pushed = self.catch_up()
        self.join(self.parked, 0)
        fresh = self.read_afresh([0, self.cluster.size - 1], pushed)
        for group in (self.busy, self.parked):
            group.wait_for_all(pushed)
        for reader in (*self.readers, *fresh):
            reader.missing(pushed)
            assert reader.counts == pushed, f"{reader.client.name} got messages that were not pushed"
        total = sum(pushed.values())
        repeats = sum(sum(group.deliveries.values()) - len(group.deliveries) for group in (self.busy, self.parked))
        return (f"{total} messages of {len(pushed)} key_partitions and {len(self.values)} values are complete; "
                f"the groups got all messages, and {repeats} again")


def until(what: str, find: Callable[[], T | None]) -> T:
    """Waits for a result, and returns it."""
    found: list[T | None] = [None]

    def has_found() -> bool:
        found[0] = find()
        return found[0] is not None

    wait_for(what, has_found)
    assert found[0] is not None
    return found[0]


def check_rolling_upgrade(options: argparse.Namespace, drivers: dict[str, list[str]]) -> str:
    with MixedCluster(options, len(NEW_WORKERS), *FEW_VBUCKETS) as cluster:
        work = Work(cluster)
        work.fill()
        backlog = Backlog(cluster)
        sleepers = Sleepers(cluster)
        exchanges = Exchanges(cluster)
        subjects: list[Subject] = [EnqueuedJobs(cluster), StoredSchedules(cluster), Bodies(cluster), TimeLimits(cluster),
                                   Programs(cluster, drivers)]
        # The load begins last, because it slows the preparations down.
        work.start()
        for n, node in enumerate(cluster.nodes):
            begun = time.monotonic()
            cluster.wait_until_may_stop(node)
            node.stop()
            cluster.start_new(n)
            cluster.wait_until_ready()
            uses = [Background(partial(subject.use, n)) for subject in subjects]
            work.change_values(n)
            backlog.add(n, node.name)
            sleepers.add(n, node.name)
            committed = work.catch_up()
            still_old = [n + 1] if n + 1 < cluster.size else []
            work.read_afresh([n, *still_old], committed)
            work.advance(work.parked, n)
            for use in uses:
                use.finish()
            print(f"{node.name} runs the new version with --workers {NEW_WORKERS[n]}: {time.monotonic() - begun:.0f} s", flush=True)
        outcomes = [work.finish(), backlog.drain()]
        cluster.wait_until_ready()
        outcomes += [sleepers.check(), exchanges.check()]
        outcomes += [subject.check() for subject in subjects]
        check_mqtt(cluster)
        check_old_node_is_refused(cluster)
        data = cluster.nodes[0].report("/status")["outlook"]["data"]
        assert "last loss" not in data, f"the upgrade alone is reported as a loss: {data}"
    return "; ".join(outcomes)


def wait_for_loss(cluster: Cluster, nodes: list[Node], words: str) -> None:
    """Waits until the status of each node has these words about the data."""
    def data(node: Node) -> str:
        return str(node.report("/status")["outlook"]["data"])

    cluster.wait_for(f"each status has {words!r}", lambda: all(words in data(node) for node in nodes),
                     explain=lambda: str([data(node) for node in nodes]))


def check_old_node_is_refused(cluster: MixedCluster) -> None:
    """A node returns to the old release, with its data directory and without. It must end, and spoil nothing."""
    cluster.wait_for("the feature level rises", lambda: cluster.nodes[0].report("/status")["cluster"]["level"] >= TODAYS_LEVEL)
    node = cluster.nodes[-1]
    cluster.wait_until_may_stop(node)
    node.stop()
    with_directory = [cluster.old, *node.command[1:]]
    at = with_directory.index("--data-dir")
    for command, codes in ((with_directory[:at] + with_directory[at + 2:], (77,)), (with_directory, (77, 78))):
        ended = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
        assert ended.returncode in codes, f"an old node ends with exit code {ended.returncode}: {ended.stderr}"
    cluster.start()


def check_mqtt(cluster: Cluster) -> None:
    cluster.wait_for("all nodes accept MQTT", lambda: all(try_connect(node) == Reason.SUCCESS for node in cluster.nodes))
    connect(cluster.nodes[0], "device", expiry=600).subscribe("lamp").disconnect()
    connect(cluster.nodes[1]).publish("lamp", b"on")
    equal(resume(cluster.nodes[2], "device").receive().payload, b"on")


def check_accident(options: argparse.Namespace, old: int) -> str:
    """The upgraded node falls out of sync. Then the two old ones crash, and `old` of them return with the old version."""
    values = {f"v.{key}": "first" for key in range(VALUES)}
    with MixedCluster(options, 3, *FEW_VBUCKETS) as cluster:
        survivor, *crashed = cluster.nodes
        cluster.retain(0, values)
        cluster.wait_until_may_stop(survivor)
        survivor.stop()
        cluster.start_new(0)
        cluster.wait_until_may_stop(crashed[0])
        survivor.send_signal(signal.SIGSTOP)

        def is_fenced() -> bool:
            return any(node["liveness"] == "fenced" for node in crashed[0].report("/status")["cluster"]["nodes"])

        cluster.wait_for("the survivor counts as dead", is_fenced)
        for node in crashed:
            node.kill()
        cluster.start_new(1)
        if old:
            crashed[1].start()
        else:
            cluster.start_new(2)
        survivor.send_signal(signal.SIGCONT)
        cluster.wait_until_ready()
        kept = cluster.latest(0)
        assert kept == values, f"{len(kept)} values are left, or some are wrong"
        later = {f"v.later.{key}": "second" for key in range(VALUES_PER_STAGE)}
        cluster.retain(2, later)
        for n in range(cluster.size):
            cluster.wait_for_values(n, later)
            assert cluster.latest(n) == kept | later, f"n{n + 1} has other values than n1"
        wait_for_loss(cluster, cluster.nodes, " vbuckets ")
        if old:
            cluster.wait_until_may_stop(crashed[1])
            crashed[1].stop()
            cluster.start_new(2)
            cluster.wait_until_ready()
        wait_for_loss(cluster, cluster.nodes, "the last loss was at")
        cluster.wait_until_may_stop(survivor)
        survivor.stop()
        cluster.start()
        wait_for_loss(cluster, [survivor], " vbuckets ")
    return f"all {len(values)} values are kept, all nodes agree, and the loss stays reported"


def check_data_directories(options: argparse.Namespace) -> str:
    """Stops all old nodes, and starts the new version on their data directories."""
    cluster = MixedCluster(options, 3)
    nodes = range(cluster.size)

    def identity(n: int) -> Any:
        view = cluster.nodes[n].report("/status")["cluster"]
        return view["cluster_id"], view["vbuckets"], sorted((node["id"], node["name"]) for node in view["nodes"])

    def push(prefix: str) -> Counts:
        producers = [Producer(cluster.client("producer", n, "push", "--keyed"), f"{prefix}.{n + 1}") for n in nodes]
        for producer in producers:
            producer.push(2 * KEYS)
            producer.finish()
        return sum((producer.counts() for producer in producers), Counter())

    with cluster:
        push("before")
        for name, (pattern, settings) in DEFINITIONS.items():
            cluster.create_group(name, pattern, **settings)
            cluster.wait_until_defined(name)
        definitions = {name: cluster.definition(name) for name in DEFINITIONS}
        for node in cluster.nodes:
            cluster.wait_until_may_stop(node)
        before = identity(0)
        for node in cluster.nodes:
            node.process.terminate()
        for node in cluster.nodes:
            node.wait_for_end()
        for n in nodes:
            cluster.start_new(n)
        cluster.wait_until_ready()
        for n in nodes:
            assert identity(n) == before, f"n{n + 1} is in the cluster {identity(n)}, not in {before}"
        wait_for_loss(cluster, cluster.nodes, "had no copy left, and start empty; the last loss was at")
        pushed = push("after")
        for n in nodes:
            Reader(cluster.subscribe("earliest", n, "after.*", "--from", "earliest")).wait_for(pushed)
        for name, (pattern, _) in DEFINITIONS.items():
            cluster.check_definition(name, definitions[name])
            jobs = sum(count for key, count in pushed.items() if key.startswith(pattern.rstrip("*")))
            cluster.wait_for_group(name, f"group {name} reads the new messages", lag_messages=jobs)
    return f"cluster {before[0]} returned from the data directories of the old version with {len(DEFINITIONS)} groups, and takes pushes"
