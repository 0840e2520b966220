"""Checks scheduled jobs, dead letters, workers over HTTP, requests and locks, on nodes with four workers.

    scripts/check jobs [--binary target/release/broky] [PART...]
"""

from __future__ import annotations

import json
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from checks.clients.languages import run
from checks.nodes import FOUR_WORKERS, Cluster, post
from checks.script import ROOT, choose, need_tool, new_parser, parts_of, two_at_a_time

SCHEDULED = 100_000


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART")
    options = parser.parse_args()
    parts = parts_of((scheduled, dead, workers, failover, requests, lock), options.binary)
    two_at_a_time(choose(parts, options.parts))


def scheduled(binary: str) -> str:
    """Jobs become due during and after the restarts. Every tenth one is due in an hour."""
    with Cluster(binary, "--workers", "4", size=5, has_data=True) as cluster, ThreadPoolExecutor() as pool:
        cluster.create_group("later", "job.*")
        member = cluster.run("sub", "--group", "later", stdout=subprocess.PIPE)
        arrivals: dict[int, float] = {}
        pool.submit(lambda: [arrivals.setdefault(int(line), time.time() * 1000) for line in member.stdout or ()])
        try:
            now = int(time.time() * 1000)
            due = [now + (5_000 + n // 4 if n % 10 else 3_600_000) for n in range(SCHEDULED)]
            cluster.push("\n".join(json.dumps({"key": f"job.{n}", "payload": n, "due_ms": at}) for n, at in enumerate(due)).encode(),
                         "--json")
            cluster.replace(cluster.node(cluster.group("later")["node"]), kill=True)
            for node in cluster.nodes:
                cluster.replace(node)
            waiting = SCHEDULED - len(arrivals)
            cluster.wait_for("all due jobs arrive", lambda: len(arrivals) >= SCHEDULED * 0.9, 120)
            cluster.wait_for_group("later", "the others are no lag", scheduled_messages=SCHEDULED // 10, lag_messages=0)
            earliest = min(at - due[n] for n, at in arrivals.items())
            assert earliest >= 0, f"a job came {-earliest} ms early"
            cluster.output("jobs", "later", "--state", "delayed", "--retry")
            cluster.wait_for("all jobs arrive", lambda: len(arrivals) == SCHEDULED)
        finally:
            member.kill()
    return f"{SCHEDULED} jobs, {waiting} of them after the last restart; the earliest came {earliest:.2f} ms after its time"


def dead(binary: str) -> str:
    with Cluster(binary, "--workers", "4", "--memory", "32MiB") as cluster:
        cluster.create_group("mail", "mail.*", max_attempts="1")
        cluster.push("".join(f"mail.{n}\t{n}\n" for n in range(100)).encode(), "--keyed")

        def fail() -> object:
            for job in post(cluster.clients[0], "/v1/groups/mail/take?max=100&wait_ms=100")[1].get("jobs", []):
                post(cluster.clients[1], f"/v1/groups/mail/nack?error=bounced&receipt={job['receipt']}")
            return cluster.group("mail").get("dead_messages") == 100

        cluster.wait_for("all jobs are dead", fail)
        noise = b"".join(b"noise.%d\t%s\n" % (n, b"x" * 2_048) for n in range(16_384))
        for _ in range(20):
            cluster.push(noise, "--keyed")
        assert "payload" not in cluster.output("sub", "mail.*", "--from", "earliest", "--until-end", "--format", "json")
        for node in cluster.nodes:
            cluster.replace(node, kill=True)
        cluster.wait_for_group("mail", "the letters stay", dead_messages=100, lag_messages=0, lost_messages=0)
        assert cluster.output("jobs", "mail", "--state", "dead").count("bounced") == 100
        cluster.output("jobs", "mail", "--state", "dead", "--retry")
        member = cluster.run("sub", "--group", "mail", "--count", "100", stdout=subprocess.PIPE)
        assert sorted(map(int, member.communicate(timeout=60)[0].split())) == list(range(100))
    return "100 dead letters stayed through 20 turns of the memory and the death of each node, and one command retried them"


def workers(binary: str) -> str:
    with Cluster(binary, *FOUR_WORKERS) as cluster:
        sources = {"node": ROOT / "examples/worker.mjs", "go": ROOT / "examples/worker.go"}
        run(ROOT / "examples", "go", "build", "-o", cluster.folder / "worker", sources["go"])
        commands = {"node": [need_tool("node", "nodejs"), str(sources["node"]), "node"],
                    "go": [str(cluster.folder / "worker"), "go", *cluster.clients]}
        for name, command in commands.items():
            assert len(sources[name].read_text().splitlines()) < 40
            cluster.create_group(name, "job.*", ack_deadline_ms="3000")
            with (cluster.folder / name).open("wb") as output:
                cluster.spawn(command, stdout=output, env={"BROKY_SERVER": ",".join(cluster.clients)})

        def has_done(jobs: int) -> bool:
            return all(len(set((cluster.folder / name).read_text().split())) >= jobs for name in commands)

        for turn, node in enumerate(cluster.nodes):
            cluster.wait_until_may_stop(node)
            lines = "".join(f"job.{n}\t{turn}-{n}\n" for n in range(600))
            cluster.keep_pushing(lines.encode(), "--keyed", "--rate", "300")
            cluster.wait_for("the work begins", partial(has_done, 600 * turn + 100))
            node.kill()
            cluster.wait_for(f"the workers continue without {node.name}", partial(has_done, 600 * turn + 600))
            cluster.start()
        for name in commands:
            cluster.wait_for_group(name, "all jobs are acknowledged", backlog_messages=0)
        return ", ".join(f"{name}: {len((cluster.folder / name).read_text().split())} runs for 1800 jobs" for name in commands)


def failover(binary: str) -> str:
    """A new coordinator keeps the order behind a job that a taker returns during the take-over."""
    with Cluster(binary, *FOUR_WORKERS) as cluster:
        cluster.create_group("g", "k.*", mode="key_affinity", ack_deadline_ms="600000")
        cluster.push(b"1\n2\n", "k.a")
        home = cluster.node(cluster.group("g")["node"])
        other = next(it for it in cluster.clients if it != home.address)
        [first] = post(other, "/v1/groups/g/take")[1]["jobs"]
        member = cluster.run("sub", "--group", "g", stdout=subprocess.DEVNULL)
        cluster.wait_for("the member joins", lambda: len(cluster.group("g")["members"]) == 2)
        member.send_signal(signal.SIGSTOP)
        home.kill()
        cluster.wait_for("the nack", lambda: post(other, "/v1/groups/g/nack?delay_ms=600000", [first["receipt"]])[0] == 200)
        member.kill()
        assert post(other, "/v1/groups/g/take?wait_ms=4000")[1]["jobs"] == []
    return "the next job of the key waited"


def requests(binary: str) -> str:
    with Cluster(binary, *FOUR_WORKERS, size=5) as cluster:
        def is_refused(address: str, key: str) -> bool:
            return bool(post(address, f"/v1/request/{key}?timeout_ms=300")[1].get("cause") == "NO_RESPONDER")

        times = [cluster.wait_for("no responder", partial(is_refused, address, "slow")) for address in cluster.clients * 4]
        assert "no subscription or group" in cluster.output("request", "slow", code=75)
        # This responder never replies, so each request asks whether it exists.
        reader = cluster.run("sub", "slow", "--name", "slow", stdout=subprocess.DEVNULL)
        cluster.wait_for("it is subscribed", lambda: '"slow"' in cluster.nodes[0].page("/subscribers"))
        home = next(it["node"] for it in cluster.nodes[0].report("/subscribers")["subscribers"] if it["name"] == "slow")
        others = [node.address for node in cluster.nodes if node.name != home]
        with ThreadPoolExecutor(16) as pool:
            assert not any(pool.map(partial(is_refused, key="slow"), cluster.clients))
            asked = pool.map(partial(is_refused, key="slow"), others * 40)
            reader.send_signal(signal.SIGSTOP)
            cluster.node(home).kill()
            assert not any(asked), "a request failed while its responder was between two nodes"
    return f"a request without a responder failed after at most {1000 * max(times):.0f} ms, and none in a failover"


def lock(binary: str) -> str:
    with Cluster(binary, *FOUR_WORKERS, size=1) as cluster:
        script = "echo $BROKY_FENCE; trap '' TERM; sleep 600; echo survived"
        holder = cluster.spawn([binary, "lock", "l", "--lease", "4s", "--server", cluster.clients[0], "--", "sh", "-c", script],
                               stdout=subprocess.PIPE)
        first = int(next(iter(holder.stdout or ())))
        assert "in use" in cluster.output("lock", "l", "--", "true", code=75)
        holder.send_signal(signal.SIGSTOP)
        second = int(cluster.output("lock", "l", "--wait", "60s", "--", "printenv", "BROKY_FENCE"))
        holder.send_signal(signal.SIGCONT)
        assert (holder.communicate(timeout=60)[0], holder.returncode, first < second) == (b"", 69, True)
        cluster.output("lock", "l", "--", "sh", "-c", "exit 7", code=7)
        holder = cluster.spawn([binary, "lock", "l", "--server", cluster.clients[0], "--", "sh", "-c", "sleep 1; echo; exec sleep 600"],
                               stdout=subprocess.PIPE)
        next(iter(holder.stdout or ()))
        holder.kill()
        holder.communicate(timeout=60)
    return "a paused holder lost its lock, and neither its command nor that of a killed one ran on"
