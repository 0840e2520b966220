"""Lets a real Prometheus watch a cluster: each alert has to fire for its cause, and none during a rolling restart.

    scripts/check alerts [--binary target/release/broky]

The causes are real: dead nodes, a subscriber that stands still, followers that stop, a full log disk, groups without
members, too many retained values, a wrong clock. For them, the times of the rules are made short. Also checks that every
metric exists that the rules and the dashboard name, and that no query mixes clusters. Needs Debian's packages prometheus
and faketime.
The parts run side by side, each with a cluster and a Prometheus of its own.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import time
import urllib.parse
from collections.abc import Callable
from functools import partial
from typing import Any

from checks.mqtt.wire import leave_session
from checks.nodes import Cluster, Node, connect_to, get, wait_for
from checks.script import ROOT, need_tool, new_parser, side_by_side

RULES = ROOT / "packaging/prometheus/alerts.yml"
DASHBOARD = ROOT / "packaging/grafana/dashboard.json"
# Open files of a node whose port becomes full.
FILES_MAX = 512
# The first bytes of a client, without a call: the preface and empty settings.
HTTP2_START = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])
# An access file that allows everything.
ACCESS = '[anonymous]\npush = ["*"]\nsubscribe = ["*"]\ngroups = ["*"]\n'
# The environment of a process whose wall clock is 30 s ahead.
CLOCK_AHEAD = {"LD_PRELOAD": "/usr/$LIB/faketime/libfaketimeMT.so.1", "FAKETIME": "+30", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
# The alerts that have fired for their causes, in all parts.
FIRED: set[str] = set()


def in_seconds(rules: str) -> str:
    """The rules with times and limits of time that a test can wait for."""
    rules = re.sub(r"for: \d+m", "for: 1s", rules)
    rules = rules.replace("offset 5m", "offset 8s").replace("oldest_seconds) > 900", "oldest_seconds) > 2")
    rules = rules.replace("< 14 * 86400", "< 400 * 86400")  # `broky cert` makes certificates for a year
    rules = rules.replace("size_bytes > 0) < 0.1", "size_bytes > 0) <= 1")  # only root can mount a disk to fill it
    return rules.replace("[5m]", "[8s]").replace("lag_seconds > 60", "lag_seconds > 2")


class Prometheus:
    """Prometheus scrapes the nodes each second. Without `rules`, it has the rules with short times."""

    def __init__(self, cluster: Cluster, rules: str = "") -> None:
        folder = cluster.folder
        (folder / "alerts.yml").write_text(rules or in_seconds(RULES.read_text()))
        config = {
            "global": {"scrape_interval": "1s", "scrape_timeout": "1s", "evaluation_interval": "1s"},
            "rule_files": ["alerts.yml"],
            "scrape_configs": [{"job_name": "broky", "static_configs": [{"targets": cluster.admins}]}],
        }
        (folder / "prometheus.yml").write_text(json.dumps(config))
        self.cluster = cluster
        self.address = cluster.free_address()
        self.seen: set[str] = set()  # alerts that have fired
        self.expected: list[str] = []
        flags = [f"--config.file={folder}/prometheus.yml", f"--storage.tsdb.path={folder}/data"]
        command = ["prometheus", *flags, f"--web.listen-address={self.address}"]
        cluster.serve("prometheus", command, lambda: get(self.address, "/-/ready"))
        # A rule with `increase` needs a sample from before its cause.
        self.wait_for_scrapes()

    def ask(self, path: str) -> Any:
        page = get(self.address, f"/api/v1/{path}", 30)
        assert page, f"Prometheus rejects {urllib.parse.unquote_plus(path)}"
        return json.loads(page)["data"]

    def query(self, expression: str) -> Any:
        return self.ask(f"query?{urllib.parse.urlencode({'query': expression})}")["result"]

    def wait_for_scrapes(self) -> None:
        """Waits for a new scrape of each node."""
        fresh = f"timestamp(broky_ready) > {time.time()}"
        wait_for("Prometheus scrapes all nodes", lambda: len(self.query(fresh)) == len(self.cluster.nodes), pause=0.2)

    def wait_for_evaluation(self) -> None:
        def evaluated() -> Any:
            return self.ask("rules")["groups"][0]["lastEvaluation"]

        before = evaluated()
        wait_for("Prometheus evaluates the rules", lambda: evaluated() != before, pause=0.2)

    def look(self) -> None:
        """Notes the alerts that have fired, also those that ended since the last look."""
        fired = self.query('max_over_time(ALERTS{alertstate="firing"}[1h])')
        self.seen.update(series["metric"]["alertname"] for series in fired)

    def expect(self, cause: str, *names: str, repeat: Callable[[], object] = lambda: None) -> None:
        """Waits until these alerts have fired. Calls `repeat` meanwhile, because Prometheus can miss a short cause."""

        def have_fired() -> bool:
            repeat()
            self.look()
            return self.seen.issuperset(names)

        taken = wait_for(f"{cause}: {', '.join(names)}", have_fired, pause=0.2)
        self.expected.append(f"{cause}: {', '.join(names)} after {taken:.0f} s")
        FIRED.update(names)

    def summary(self) -> str:
        return "; ".join(self.expected)


def check_names(cluster: Cluster) -> None:
    page = cluster.nodes[0].page("/metrics")
    exist = set(re.findall(r"^(\w+)", page, re.MULTILINE))
    named = set(re.findall(r"\bbroky_\w+", RULES.read_text() + DASHBOARD.read_text()))
    assert named <= exist, f"these metrics do not exist: {sorted(named - exist)}"


def check_clusters_stay_apart() -> None:
    """Each aggregation of the rules keeps the label `job`, and each query of the dashboard selects one job."""
    mixing = re.findall(r"\b(?:sum|min|max|avg|count)\b(?! by \(job\b) ?(?:by )?\(.*", RULES.read_text())
    assert not mixing, f"these rules mix clusters: {mixing}"
    queries = [target["expr"] for panel in json.loads(DASHBOARD.read_text())["panels"] for target in panel["targets"]]
    mixing = [query for query in queries if re.search(r'\b(broky_\w+|up)\b(?!\{job="\$job")', query)]
    assert not mixing, f"these queries of the dashboard mix clusters: {mixing}"


def check_dashboard(prometheus: Prometheus) -> None:
    """The running Prometheus accepts each query of the dashboard."""
    for panel in json.loads(DASHBOARD.read_text())["panels"]:
        for target in panel["targets"]:
            prometheus.query(target["expr"].replace("$job", "broky").replace("$__rate_interval", "1m"))


def check_rolling_restart(cluster: Cluster) -> str:
    """The rules as they are, while each node is restarted as docs/upgrades.md says."""
    with cluster:
        prometheus = Prometheus(cluster, RULES.read_text())
        cluster.create_group("waiting", "k")
        cluster.create_group("working", "k", when_full="reject")
        cluster.run("sub", "k", stdout=subprocess.DEVNULL)
        cluster.run("sub", "k", "--group", "working", stdout=subprocess.DEVNULL)
        cluster.keep_pushing(b"x\n" * 10_000, "k", "--rate", "50")
        for node in cluster.nodes:
            cluster.wait_until_may_stop(node)
            node.stop()
            node.start()
        cluster.wait_until_ready()
        prometheus.wait_for_scrapes()
        prometheus.wait_for_evaluation()
        prometheus.look()
        assert not prometheus.seen, f"fired during a rolling restart: {prometheus.seen}"
    return "no alert fired during a rolling restart"


def check_dead_nodes(cluster: Cluster) -> str:
    with cluster, open("/dev/full", "wb") as full_disk:
        prometheus = Prometheus(cluster)
        node = cluster.nodes[2]
        node.kill()
        prometheus.expect("a dead node", "BrokyNodeDead", "BrokyNodeUnreachable", "BrokyUnderReplicated")
        node.start(stderr=full_disk, env=os.environ | CLOCK_AHEAD)
        cluster.wait_until_ready()
        prometheus.expect("a wall clock that is ahead", "BrokyClockSkew")
        # The node logs a line for this signal.
        prometheus.expect("a log that cannot be written", "BrokyLogLinesLost", repeat=partial(node.send_signal, signal.SIGUSR1))
        for node in cluster.nodes[1:]:
            node.kill()
        prometheus.expect("two of three nodes dead", "BrokyNoRaftLeader", "BrokyNodeNotReady")
        assert "BrokySplit" not in prometheus.seen, "the alert for a split has fired for one cluster"
        node.flags = node.flags[:node.flags.index("--expect")]
        node.start()
        prometheus.expect("a node that has restarted without --join", "BrokySplit")
        assert "BrokyCertificateExpiring" not in prometheus.seen, "the alert for certificates has fired without TLS"
        assert "BrokyDiskNearlyFull" not in prometheus.seen, "the alert for disks has fired without a data directory"
    return prometheus.summary()


def check_slow_clients(cluster: Cluster) -> str:
    """A subscriber that stands still, and producers that wait for followers."""
    with cluster:
        prometheus = Prometheus(cluster)
        reader = cluster.run("sub", "slow", "--name", "sleeper", stdout=subprocess.DEVNULL)
        wait_for("it is subscribed", lambda: "sleeper" in (get(cluster.admins[0], "/subscribers") or ""))
        reader.send_signal(signal.SIGSTOP)
        cluster.push(b"x" * (1 << 20), "slow", "--chunk", "raw")
        prometheus.expect("a subscriber that stands still", "BrokySubscriberBehind")
        cluster.push(b"x" * (48 << 20), "slow", "--chunk", "raw")
        reader.send_signal(signal.SIGCONT)
        prometheus.expect("messages left the memory before it read them", "BrokySubscribersMissMessages")
        for n in range(16):
            cluster.keep_pushing(b"x\n" * 10_000, f"k{n}", "--rate", "10")
        prometheus.expect("followers that stop again and again", "BrokyPushesSlow", repeat=partial(pause_followers, cluster))
    return prometheus.summary()


def pause_followers(cluster: Cluster) -> None:
    """Delays pushes for two seconds. A node without in-sync followers rejects pushes at once, so this waits for them first."""
    for node in cluster.nodes:
        cluster.wait_until_may_stop(node)
    for command in (signal.SIGSTOP, signal.SIGCONT):
        for node in cluster.nodes[1:]:
            node.send_signal(command)
        time.sleep(2)


def check_groups(cluster: Cluster) -> str:
    """Groups without members, and an MQTT session without a client. With groups and a user's limits, the node has all metrics."""
    cluster.add_flags("--mqtt-queue-max", "1MiB")
    cluster.use_access(ACCESS + 'retained_max = "1MiB"\nshare = "4MiB"\n')
    with cluster:
        prometheus = Prometheus(cluster)
        job = b"x" * 1000 + b"\n"
        cluster.create_group("dropping", "dropped", backlog_max="65536", when_full="drop_oldest")
        cluster.create_group("rejecting", "rejected", backlog_max="65536", when_full="reject")
        check_names(cluster)
        check_dashboard(prometheus)
        cluster.push(job * 10, "dropped")
        prometheus.expect("jobs without a member", "BrokyGroupWithoutMembers", "BrokyGroupJobTooOld")
        assert len(prometheus.seen) == 2, f"fired without a cause: {prometheus.seen}"
        cluster.push(job * 200, "dropped")
        prometheus.expect("more jobs than a backlog holds", "BrokyGroupBacklogNearlyFull", "BrokyGroupLosesMessages")
        cluster.keep_pushing(job * 200, "rejected")
        prometheus.expect("the same with when_full=reject", "BrokyGroupRejectsPushes")
        leave_session(cluster.clients[0], "device", "commands")
        cluster.push(job * 2000, "commands")
        prometheus.expect("more messages than an MQTT session holds", "BrokyMqttSessionsLoseMessages")
    return prometheus.summary()


def check_retained(cluster: Cluster) -> str:
    def retain(count: int) -> None:
        """Pushes values of 10 kB. The node rejects those that exceed a limit."""
        values = b"".join(b"value.%d\t%s\n" % (n, b"x" * 10_000) for n in range(count))
        cluster.keep_pushing(values, "--keyed", "--retain", "--timeout", "1").wait()

    cluster.use_access(ACCESS + 'retained_max = "1MiB"\n')
    with cluster:
        prometheus = Prometheus(cluster)
        retain(100)
        prometheus.expect("a user with many retained values", "BrokyUserRetainedNearlyFull")
        assert "BrokyRetainedNearlyFull" not in prometheus.seen, "one user's limit fills the node"
        cluster.use_access(ACCESS + 'share = "1MiB"\n')
        prometheus.expect("the same values in a share", "BrokyShareNearlyFull")
        cluster.use_access(ACCESS)
        prometheus.expect("the same without a limit for the user", "BrokyRetainedNearlyFull", repeat=partial(retain, 1000))
    return prometheus.summary()


def check_other_settings(cluster: Cluster) -> str:
    """One replica, and few open files."""
    cluster.add_flags("--replicas", "1")
    cluster.nodes[0].files_max = FILES_MAX
    with cluster:
        prometheus = Prometheus(cluster)
        # A node keeps a quarter of its open files for other uses.
        connections = [connect_to(cluster.clients[0]) for _ in range(FILES_MAX * 3 // 4 - 10)]
        for connection in connections:
            connection.sendall(HTTP2_START)
        prometheus.expect("clients that leave connections open", "BrokyPortNearlyFull")
        for connection in connections:
            connection.close()
        prometheus.expect("a single replica", "BrokySinglePointOfFailure")
        prometheus.expect("a node that keeps stalling", "BrokyNodeSetAside", repeat=partial(stall, cluster.nodes[2]))
        name = cluster.nodes[2].name
        assert prometheus.query(f'ALERTS{{alertname="BrokyNodeSetAside",name="{name}"}}'), "the alert does not name the node"
        events = cluster.nodes[0].report("/overview")["events"]
        assert ("node-set-aside", name) in [(it["event"], it["node"]) for it in events], "no event names the node"
        wait_for("the status names the node", lambda: f"{name} keeps stalling" in cluster.nodes[0].page("/status"))
        cluster.nodes[2].kill()
        prometheus.expect("a dead node that had the only replica", "BrokyVbucketsUnavailable")
    return prometheus.summary()


def stall(node: Node) -> None:
    node.send_signal(signal.SIGSTOP)
    time.sleep(0.5)
    node.send_signal(signal.SIGCONT)


def check_outage(cluster: Cluster) -> str:
    """A single node with TLS and a data directory."""
    cluster.add_flags("--data-dir", str(cluster.folder / "control"))
    cluster.use_tls()
    with cluster:
        prometheus = Prometheus(cluster)
        prometheus.expect("a certificate near its end", "BrokyCertificateExpiring")
        prometheus.expect("a disk with less room than the limit", "BrokyDiskNearlyFull")
        cluster.nodes[0].kill()
        prometheus.expect("all nodes dead", "BrokyClusterDown")
    return prometheus.summary()


def main() -> None:
    binary = new_parser(__doc__).parse_args().binary
    need_tool("prometheus")
    need_tool("faketime")
    subprocess.run([need_tool("promtool", "prometheus"), "test", "rules", "alerts_test.yml"], cwd=RULES.parent, check=True)
    check_clusters_stay_apart()
    sizes = {check_rolling_restart: 3, check_dead_nodes: 3, check_slow_clients: 3, check_other_settings: 3,
             check_groups: 1, check_retained: 1, check_outage: 1}
    parts = {check.__name__: partial(check, Cluster(binary, "--memory", "32MiB", size=size)) for check, size in sizes.items()}
    if not side_by_side(parts):
        sys.exit(1)
    missing = set(re.findall(r"alert: (\w+)", RULES.read_text())) - FIRED
    assert not missing, f"these alerts have not fired: {missing}"
