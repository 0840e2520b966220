"""The parts of the upgrade's check that compare histories: in saved files, and in the same `--memory`."""

from __future__ import annotations

from checks.nodes import MIB, Cluster, post, stop_at_once

MEMORY_BYTES = 64 * MIB
MESSAGE_BYTES = 60_000
# A full node evicts a whole arena at a time, so its history swings by that much.
ARENA_BYTES = MEMORY_BYTES // 64
COUNT = 200


def check_saved_files(old: str, new: str) -> str:
    """The old version saves at a stop of all nodes, and the new one loads those files."""
    with Cluster(old, "--save-on-stop", "--workers", "4", "--memory", str(MEMORY_BYTES), "--vbuckets", "64", has_data=True) as cluster:

        def read() -> list[list[str]]:
            return [sorted(cluster.output("sub", "kept.*", "--from", start, "--until-end", "--quiet", "--format", r"%k %o %p\n").splitlines())
                    for start in ("earliest", "latest")]

        cluster.create_group("mail", "kept.job.*")
        for name, flags in (("job", ()), ("value", ("--retain",))):
            cluster.push("".join(f"kept.{name}.{number}:{number}\n" for number in range(COUNT)).encode(), "--keyed=:", *flags)
        cluster.wait_for_group("mail", "the jobs are stored", backlog_messages=COUNT, is_stored=True)
        cluster.wait_for("all messages are visible", lambda: [len(lines) for lines in read()] == [2 * COUNT, COUNT])
        before = read()
        for node in cluster.nodes:
            cluster.wait_until_may_stop(node)
        stop_at_once(cluster.nodes)
        for node in cluster.nodes:
            node.binary = new
        cluster.start()
        cluster.wait_for("the messages and values have their former offsets", lambda: read() == before)
        cluster.wait_for_group("mail", "the jobs are kept", backlog_messages=COUNT, lost_messages=0)
        status = cluster.nodes[0].page("/status")
        assert "nothing is lost" in status, status
    return f"the files of the old version kept {COUNT} values and {COUNT} jobs, with their history"


def check_history(old: str, new: str) -> str:
    """A set `--memory` holds as many messages as in the old version."""
    texts = []
    for workers in ("1", "4"):
        before, now = (kept_messages(binary, workers) for binary in (old, new))
        texts.append(f"{now} messages with --workers {workers}, and {before} before")
        assert now >= before - ARENA_BYTES // MESSAGE_BYTES, texts[-1]
    return f"the same --memory holds {'; '.join(texts)}"


def kept_messages(binary: str, workers: str) -> int:
    """The longest history of a full node, among several moments."""
    with Cluster(binary, "--workers", workers, "--memory", str(MEMORY_BYTES), "--vbuckets", "64", size=1) as cluster:
        counts = []
        for total in (MEMORY_BYTES * 3 // 2, MIB // 4, MIB // 4, MIB // 4):
            # One message at a time, because the sizes of batches depend on timing, and decide how well the arenas fill.
            for number in range(total // MESSAGE_BYTES):
                assert post(cluster.clients[0], f"/v1/push/history.{number % 16}", bytes(MESSAGE_BYTES))[0] == 200
            keys = cluster.output("sub", "history.*", "--from", "earliest", "--until-end", "--quiet", "--format", r"%k\n")
            counts.append(keys.count("history."))
        assert MEMORY_BYTES // 2 < max(counts) * MESSAGE_BYTES <= MEMORY_BYTES, counts
        return max(counts)
