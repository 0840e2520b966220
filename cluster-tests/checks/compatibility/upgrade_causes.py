"""The part of the upgrade's check for the causes of refusals, which the old version does not send between nodes."""

from __future__ import annotations

from functools import partial

from checks.nodes import Cluster, post

# Enough names that each node coordinates a group, and leads a key.
NAMES = [f"n{number}" for number in range(24)]


def check_causes(old: str, new: str) -> str:
    with Cluster(old, "--workers", "1", "--vbuckets", "64", has_data=True) as cluster:
        for name in NAMES:
            cluster.create_group(name, "job.*")
            cluster.push(b"first", name, "--retain")
        for node in cluster.nodes:
            node.binary = new
            cluster.replace(node)
            for address in cluster.clients:
                for name in NAMES:
                    answer = partial(refusal, cluster, address)
                    assert answer(f"/v1/groups/missing.{name}/take") == (409, "NO_SUCH_GROUP")
                    assert answer(f"/v1/groups/{name}/take?pattern=other") == (409, None)
                    assert answer(f"/v1/push/{name}?retain=true&if_absent=true") == (412, "CONDITION_FAILED")
    return "each node named missing groups and failed conditions, at each step of the upgrade"


def refusal(cluster: Cluster, address: str, path: str) -> tuple[int, str | None]:
    """The status and the cause of the first answer that invites no retry."""
    answers = []

    def is_final() -> bool:
        answers.append(post(address, path, b"second" if path.startswith("/v1/push") else None))
        return not answers[-1][1].get("retry")

    cluster.wait_for(f"{path} gets a final answer", is_final)
    status, failure = answers[-1]
    return status, failure.get("cause")
