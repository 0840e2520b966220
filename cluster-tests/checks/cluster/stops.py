"""Checks planned stops with --save-on-stop, and backups, on nodes with four workers.

    scripts/check stops [--binary target/release/broky] [PART...]
"""

from __future__ import annotations

import json
import random
import resource
import signal
import time
from collections.abc import Iterator

from checks.nodes import FOUR_WORKERS, Cluster, get, post, stop_at_once
from checks.script import beside, choose, new_parser, parts_of, two_at_a_time

Contents = dict[str, list[str]]
FIELDS = ("key", "partition", "payload", "payload_base64", "headers", "priority", "state", "attempt", "error")


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART")
    options = parser.parse_args()
    two_at_a_time(choose(parts_of((five, aside, single, backup, too_large), options.binary), options.parts))


def fill(cluster: Cluster, tag: str = "a") -> Contents:
    """Replaces the values, and adds waiting, delayed and dead jobs for two groups with the same pattern."""
    node = cluster.clients[0]
    cluster.create_group("mail", "mail.*", max_attempts="3", ack_deadline_ms="70000", fair="50")
    cluster.create_group("audit", "mail.*", mode="key_affinity")
    jobs = len(contents(cluster)["mail"]) + 400
    lines = [{"key": f"price.{n}", "payload": tag, "retain": True, "ttl_ms": n % 2 * 3_600_000} for n in range(200)]
    lines += [{"key": f"mail.{n}", "payload_base64": "/wA", "headers": {"tag": tag}, "priority": n % 3, "delay_ms": n % 2 * 3_600_000}
              for n in range(400)]
    cluster.push("\n".join(map(json.dumps, lines)).encode(), "--json")
    for group in ("mail", "audit"):
        cluster.wait_for_group(group, "the group has the jobs", backlog_messages=jobs)
    for settlement in ("dead-letter?error=bounced", "postpone?delay_ms=3600000"):
        receipts = [job["receipt"] for job in post(node, "/v1/groups/mail/take?max=20")[1]["jobs"]]
        assert post(node, f"/v1/groups/mail/{settlement}", receipts) == (200, {"count": 20, "stale": []})
    return contents(cluster)


def contents(cluster: Cluster) -> Contents:
    found = {"values": json.loads(get(cluster.clients[-1], "/v1/values?pattern=*") or "[]")}
    for group in ("mail", "audit"):
        found[group] = json.loads(get(cluster.clients[-1], f"/v1/groups/{group}/jobs?max=10000") or "{}").get("jobs", [])
    described = {name: sorted(str([*map(it.get, FIELDS), round(it.get("due_in_ms", 0) / 1_800_000)]) for it in items)
                 for name, items in found.items()}
    return {**described, "options": [str(cluster.group(group).get("options")) for group in ("mail", "audit")]}


def expect(cluster: Cluster, wanted: Contents) -> None:
    def wrong() -> str:
        return str({name: (len(items), sorted(set(items) ^ set(wanted[name]))[:4]) for name, items in contents(cluster).items()})

    cluster.wait_for("all values and jobs are there", lambda: contents(cluster) == wanted, 30, wrong)


def damaged(whole: bytes) -> Iterator[tuple[bytes, str]]:
    """Wrong files, each with a word of its error."""
    middle = len(whole) // 2
    yield whole[:1000], "truncated"
    yield whole[:middle] + bytes([whole[middle] ^ 1]) + whole[middle + 1:], "it is "
    yield whole[:40] + bytes([whole[40] ^ 1]) + whole[41:], "damaged"
    yield whole[:12] + b"\x09" + whole[13:], "version 9"
    yield b"PK" + whole, "another kind"


def five(binary: str) -> str:
    with Cluster(binary, *FOUR_WORKERS, "--save-on-stop", size=5, has_data=True) as cluster:
        wanted = fill(cluster)
        stop_at_once(cluster.nodes)
        file = cluster.folder / "n1/saved.bin"
        stale = file.read_bytes()
        cluster.start()
        expect(cluster, wanted)
        stops, starts = (random.sample(cluster.nodes, 5) for _ in range(2))
        print("stops and starts:", *(node.name for node in stops + starts), flush=True)
        for node in stops:
            node.stop()
            if node is stops[0]:
                cluster.clients.remove(node.address)
                cluster.admins.remove(node.admin)
                wanted = fill(cluster, "b")
        for node in starts:
            node.start()
            time.sleep(1)  # a fault, not a wait: the earlier nodes run alone for a while
        cluster.wait_until_ready()
        expect(cluster, wanted)
        stop_at_once(cluster.nodes)
        file.write_bytes(stale)
        cluster.start()
        expect(cluster, wanted)
        assert "saved copies are outdated" in cluster.nodes[0].log_text()
    return "five nodes returned with everything: after a stop at once, in turn, and with a stale file"


def delete_in_handover(cluster: Cluster, group: str) -> None:
    """While a group changes its coordinator, the answer is 503, and the deletion may have taken effect."""
    answers = []

    def is_answered() -> bool:
        answers.append(post(cluster.clients[0], f"/v1/groups/{group}/delete"))
        return answers[-1][0] != 503

    cluster.wait_for(f"{group} is deleted", is_answered, 30)
    status, body = answers[-1]
    assert status == 200 or (len(answers) > 1 and "no group has this name" in str(body)), answers


def aside(binary: str) -> str:
    with Cluster(binary, *FOUR_WORKERS, "--save-on-stop", size=5, has_data=True) as cluster:
        sick = cluster.nodes[2]
        file = cluster.folder / "backup"
        definitions = cluster.folder / sick.name / "groups.json"
        deleted = [f"deleted-{n}" for n in range(12)]
        for group in deleted:
            cluster.create_group(group, "none")
        fill(cluster)
        cluster.wait_for("the node has saved a definition", lambda: definitions.exists() and "deleted" in definitions.read_text())
        with beside(sick.keep_stalling):
            cluster.wait_for("the node is set aside", lambda: sick.name in cluster.were_aside())
            for group in deleted:
                delete_in_handover(cluster, group)
            cluster.push("\n".join(json.dumps({"key": f"noise.{n}", "payload": "x" * 65_536}) for n in range(2000)).encode(), "--json")
            assert cluster.nodes[0].metric("broky_log_evicted_messages_total") > 0
            backed_up = fill(cluster, "b")
            assert "200 values, 2 groups and 1600 jobs" in cluster.output("backup", file)
            cluster.wait_for("all nodes drop the deleted groups",
                             lambda: not any("deleted" in it.read_text() for it in cluster.folder.glob("*/groups.json")), 30)
        # The node misses the last changes, so its saved copies are behind.
        sick.send_signal(signal.SIGSTOP)
        cluster.push("\n".join(json.dumps({"key": f"price.{n}", "payload": "c", "retain": True}) for n in range(200)).encode(), "--json")
        wanted = contents(cluster)
        stop_at_once([node for node in cluster.nodes if node is not sick])
        sick.process.terminate()
        sick.send_signal(signal.SIGCONT)
        sick.wait_for_end()
        assert "has saved its copies" in sick.log_text()
        cluster.start()
        cluster.clients.append(sick.address)  # `contents` reads at the last address
        expect(cluster, wanted)
        cluster.kill_all()
        cluster.clients.pop()
        cluster.start()
        with beside(sick.keep_stalling):
            cluster.wait_for("the node is set aside again", lambda: sick.log_text().count("and is set aside") > 1)
            cluster.output("restore", file)
            expect(cluster, backed_up)
        assert "deleted" not in cluster.nodes[0].page("/groups"), "a deleted group has returned"
    return "beside a node that is aside, full memory, a planned stop, a backup and its restore lost nothing, and no deleted group returned"


def single(binary: str) -> str:
    with Cluster(binary, *FOUR_WORKERS, "--save-on-stop", size=1, has_data=True) as cluster:
        node = cluster.nodes[0]
        file = cluster.folder / "n1/saved.bin"
        wanted = fill(cluster)
        node.stop()
        whole = file.read_bytes()
        assert file.stat().st_mode & 0o777 == 0o600
        for content, cause in damaged(whole):
            file.write_bytes(content)
            assert cause in cluster.output(*node.command[1:], code=74)
        file.write_bytes(whole)
        cluster.start()
        expect(cluster, wanted)
        # After a crash, the used file must not bring back old values.
        node.kill()
        file.write_bytes(whole)
        cluster.start()
        assert json.loads(get(node.address, "/v1/values?pattern=*") or "") == [] and "outdated" in node.log_text()
        kept = sorted(file.parent.glob("saved.*.kept"))
        assert len(kept) == 2 and f"broky restore {kept[1]}" in node.log_text(), kept
        cluster.output("restore", kept[1])
        expect(cluster, wanted)
        cluster.push(b"x" * (32 << 20), "noise", "--chunk", "raw")
        resource.prlimit(node.process.pid, resource.RLIMIT_FSIZE, (16 << 20, 16 << 20))
        node.stop()
        assert "without their oldest messages" in node.log_text()
        cluster.start()
        expect(cluster, wanted)
        node.kill()
        # A kill within the core leaves this file.
        file.with_suffix(".part").write_bytes(whole[:1000])
        node.start()
        node.wait_until_ready()
        assert "before it had saved" in node.log_text() and list(file.parent.glob("saved.*.cut"))
    return "one node returned with everything, also from a cut file, and kept damaged, used and unfinished files"


def backup(binary: str) -> str:
    with Cluster(binary, *FOUR_WORKERS) as source:
        wanted = fill(source)
        file = source.folder / "backup"
        wrong = source.folder / "wrong"
        assert "200 values, 2 groups and 800 jobs" in source.output("backup", file)
        assert file.stat().st_mode & 0o777 == 0o600
        assert "0 values, 0 groups and 0 jobs" in source.output("restore", file)
        for size in (1, 5):
            with Cluster(binary, *FOUR_WORKERS, "--vbuckets", "64", size=size) as target:
                for content, cause in damaged(file.read_bytes()):
                    wrong.write_bytes(content)
                    assert cause in target.output("restore", wrong, code=65)
                assert "200 values, 2 groups and 800 jobs" in target.output("restore", file)
                expect(target, wanted)
                target.push(b"newer", "price.7", "--retain")
                assert "0 values, 0 groups and 0 jobs" in target.output("restore", file)
                assert "newer" in (get(target.clients[0], "/v1/values/price.7") or "")
    return "a backup of three nodes restored into one and into five; a second restore changed nothing"


def too_large(binary: str) -> str:
    with Cluster(binary, "--workers", "4", size=1) as source, Cluster(binary, *FOUR_WORKERS, size=1) as target:
        source.create_group("large", "k")
        source.push(b"x" * (24 << 20), "k", "--chunk", "raw")
        source.create_group("later", "j")
        for path, size in (("v?retain=true", 1_048_567), ("j", 1_048_569)):
            assert post(source.clients[0], f"/v1/push/{path}", b"x" * size)[0] == 200
        source.wait_for_group("later", "the group has the job", backlog_messages=1)
        source.output("backup", source.folder / "backup")
        said = target.output("restore", source.folder / "backup", code=1)
        assert "lacks room" in said and "restored 1 values, 2 groups and 1 jobs" in said, said
        assert "incomplete" in said and target.group("large")["backlog_messages"] == 0, said
    return "a restore named the group that does not fit, and restored the largest value and job beside it"
