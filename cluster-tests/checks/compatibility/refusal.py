"""Checks that today's nodes and those of 0.6.0 refuse each other, and that the running cluster is unharmed.

    scripts/check refusal [--binary target/release/broky] --old PATH
"""

from __future__ import annotations

import sys
from functools import partial

from checks.mqtt.wire import equal
from checks.nodes import FOUR_WORKERS, Cluster, Node, wait_for
from checks.script import need_binary, new_parser, side_by_side

FLAGS = (*FOUR_WORKERS, "--vbuckets", "64")
CURE = "upgrade all nodes to 0.7.0 first"


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--old", type=partial(need_binary, command="scripts/build-released 0.6.0 --dev"), required=True, metavar="PATH")
    options = parser.parse_args()
    passed = side_by_side({part.__name__: partial(part, options.old, options.binary) for part in (old_joins, new_joins)})
    sys.exit(0 if passed else 1)


def old_joins(old: str, new: str) -> str:
    with Cluster(new, *FLAGS, size=1) as cluster:
        stranger = Node(cluster, "old", old, *FLAGS, *cluster.join)
        expect_end(stranger, 77, "too old")
        check_unharmed(cluster)
    return "the old node ends with 77"


def new_joins(old: str, new: str) -> str:
    """Today's node starts without a folder, and then on the folder of an old member."""
    with Cluster(old, *FLAGS, has_data=True) as cluster:
        stranger = Node(cluster, "new", new, *FLAGS, *cluster.join)
        expect_end(stranger, 78, CURE)
        cluster.servers.remove(stranger)
        member = cluster.nodes[-1]
        cluster.wait_until_may_stop(member)
        member.stop()
        member.binary = new
        expect_end(member, 78, CURE)
        member.binary = old
        cluster.start()
        check_unharmed(cluster)
    return "today's node ends with 78, and the old release returns on the same folder"


def expect_end(node: Node, code: int, words: str) -> None:
    """Starts a node, which must end by itself with this exit code and these words."""
    node.start()
    node.is_wanted = False
    wait_for(f"{node.name} ends", lambda: node.process.poll() is not None)
    assert node.process.returncode == code and words in node.log_text(), node.describe_end()


def check_unharmed(cluster: Cluster) -> None:
    members = sorted(node["name"] for node in cluster.nodes[0].view()["nodes"])
    equal(members, [node.name for node in cluster.nodes], "the registered nodes")
    cluster.push(b"served\n", "after")
