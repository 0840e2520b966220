"""Shows that the simulator's rules and the history checker find the bugs that they are there for.

One build of the simulator contains all planted bugs; `sim --plant BUG` switches one on. Both judges must find each bug
within a number of seeds, each judge alone: the rules by the state of the nodes, the checker by the history of runs that
no broken rule ends. Only the rules judge bugs of consumer groups and of times to live. A bug that a judge does not
find means that the judge is too weak, not that the bug is harmless.

Exit code: 0 all found, 1 some not found, 2 something needed is missing.
"""

from __future__ import annotations

import argparse
import concurrent.futures
import os
import re
import subprocess
import sys
import time
from pathlib import Path

from checks.script import ROOT

JUDGES = ("rules", "checker")
# The simulator records no events of consumer groups, so the checker cannot judge these bugs.
BUGS_OF_GROUPS = (
    "store-before-settled",
    "move-held-partition",
    "forget-chunks",
    "blame-all",
    "idle-by-wall-clock",
    "count-own-pause",
    "unfenced-dead-letter",
    "work-past-failure",
    "stale-digest",
    "eager-cursors",
    "keep-waiting",
)
BUGS_OF_PINS = ("evict-pinned", "evict-without-gates", "unpin-when-read")
BUGS_OF_CROWDS = ("early-checkpoint", "joint-skips-first")
BUGS_OF_SHOP = ("due-by-wall-clock", "forget-leases", "forget-dead", "ignore-uncommitted", "read-own-copy", "read-unconfirmed")
BUGS_OF_DESK = ("erode-backlog", "seek-drops-parked", "drop-by-age", "unfenced-delivery")
BUGS_OF_CREW = ("blame-taken-neighbours", "suspects-stop-queue")
BUGS_OF_FAIR = ("forget-places", "keep-turn")
BUGS_OF_STOPS = ("save-committed-only", "trust-stale-save")
BUGS_OF_DISKS = ("keep-old-files", "trust-cut-save")
BUGS_OF_TEAMS = ("evict-across-shares", "backlog-takes-share")
BUGS_OF_ACCIDENTS = ("discard-survivor", "discard-stale-save")
BUGS_OF_BLOCKS = ("trust-other-links", "hide-stalled-link")
BUGS_OF_MQTT = ("send-unstored", "forget-queues", "forget-received", "new-host-producer", "forget-holders")
# The checker knows no times to live, planned stops or MQTT either, and demands no progress under a block.
BUGS_FOR_RULES = (
    "ttl-by-wall-clock",
    "spare-needed-copy",
    "evict-oldest-first",
    "keep-expired",
    *BUGS_OF_GROUPS,
    *BUGS_OF_PINS,
    *BUGS_OF_SHOP,
    *BUGS_OF_DESK,
    *BUGS_OF_CREW,
    *BUGS_OF_FAIR,
    *BUGS_OF_STOPS,
    *BUGS_OF_DISKS,
    *BUGS_OF_TEAMS,
    *BUGS_OF_ACCIDENTS,
    *BUGS_OF_BLOCKS,
    *BUGS_OF_MQTT,
)
BUGS = (
    "ack-before-isr",
    "truncate-by-hw",
    "forget-producers",
    "short-retry-window",
    "keep-incarnation",
    "elect-unclean",
    "skip-gap",
    "stale-matches",
    "serve-past-hw",
    "reset-offset-after-loss",
    "relay-without-position",
    "reorder-part",
    "gaps-of-one-part",
    "overtake-old-lane",
    "overtake-refused",
    *BUGS_OF_CROWDS,
    *BUGS_FOR_RULES,
)
# Few ordinary seeds show these bugs. With these options, about one in five does.
BUSY_GROUPS = "idle_groups=0 readers=1 payload_bytes=10 shards=1 mqtt_clients=0"
LIGHT = "groups=0 readers=1 producers=1 payload_bytes=10 shards=1 nodes=3 replicas=3 seconds=10 mqtt_clients=0"
# Slow links keep many exchanges open when a host dies.
BUSY_MQTT = (
    "mqtt_clients=6 mqtt_step_ms=30 mqtt_shared=0 mqtt_queue_bytes=16000000 shop_every_ms=0 push_every_ms=500 vbuckets=8 "
    "mqtt_varied=0 mqtt_room_bytes=0 "
    "min_isr=2 delay_min_us=5000 delay_mean_us=10000 inbox_delay_us=200 link_bytes_per_ms=0 kill_every_ms=2000 total_every_ms=0"
)
ISOLATED = "delay_min_us=20000 delay_mean_us=40000 kill_every_ms=0 stop_every_ms=0 isolate_every_ms=2000 seconds=15"
# With two nodes, few cuts keep the news from a leader. Pushes are rare, because an uncommitted one blocks its reads.
DEPOSED_LEADER = (
    "nodes=2 replicas=2 min_isr=1 zones=0 vbuckets=8 push_every_ms=5000 shop_every_ms=15 isolate_every_ms=2000 "
    "stop_every_ms=0 kill_every_ms=0 total_every_ms=0"
)
FLOOD = (
    f"{LIGHT} shop_every_ms=0 link_bytes_per_ms=0 payload_bytes=80000 push_every_ms=80 batch_max=4 vbuckets=2 kill_every_ms=4000 "
    "total_every_ms=0 seconds=15 squeeze_per_mille=0"
)
# A lost majority stops the cluster for much of a run, and the desk finds only its own bugs.
# The options of a bug can override this.
NO_ACCIDENTS = "voters=0 power_every_ms=0 desk_every_ms=0"
DESK = f"{LIGHT} push_every_ms=500 link_bytes_per_ms=0 shop_every_ms=0 desk_every_ms=50 total_every_ms=0"
CREW = f"{LIGHT} push_every_ms=500 shop_every_ms=0 crew_every_ms=50 total_every_ms=0 seconds=20"
PINS = (
    f"{FLOOD} flood_per_mille=800 ttl_ms=0 push_every_ms=30 groups=2 idle_groups=0 reject_per_mille=1000 backlog_messages=0 "
    "change_every_ms=0 pause_every_ms=2000"
)
# Only the lasting blocks matter. On links whose delay varies, a leader waits long for a stalled one.
BLOCKS = (
    f"{LIGHT} shop_every_ms=0 seconds=0 lasting_blocks=2 vbuckets=4 min_isr=2 payload_bytes=700 push_every_ms=500 "
    "link_bytes_per_ms=0 delay_min_us=1000 delay_mean_us=10000"
)
OPTIONS = {
    **dict.fromkeys(BUGS_OF_BLOCKS, BLOCKS),
    **dict.fromkeys(BUGS_OF_PINS, PINS),
    **dict.fromkeys(BUGS_OF_CROWDS, f"{LIGHT} shop_every_ms=0 nodes=4 replicas=2 crowd=20 resubscribe_per_mille=100"),
    **dict.fromkeys(BUGS_OF_CREW, CREW),
    **dict.fromkeys(BUGS_OF_FAIR, f"{CREW} crew_fair=1 kill_every_ms=3000"),
    **dict.fromkeys(BUGS_OF_DESK, DESK),
    **dict.fromkeys(BUGS_OF_TEAMS, f"{LIGHT} push_every_ms=500 shop_every_ms=0 crew_every_ms=0 teams_every_ms=30 vbuckets=1"),
    "unfenced-delivery": f"{DESK} min_isr=2 kill_every_ms=0 stop_every_ms=0 isolate_every_ms=2000 seconds=20",
    **dict.fromkeys(BUGS_OF_SHOP, f"{LIGHT} shop_every_ms=50 stop_every_ms=0 step_every_ms=1000 kill_every_ms=3000"),
    **dict.fromkeys(BUGS_OF_STOPS, f"{LIGHT} shop_every_ms=0 stop_every_ms=1000 step_every_ms=0 kill_every_ms=3000"),
    **dict.fromkeys(BUGS_OF_DISKS, f"{LIGHT} shop_every_ms=0 stop_every_ms=1500 step_every_ms=0 odd_save_per_mille=900"),
    **dict.fromkeys(BUGS_OF_MQTT, f"{LIGHT} {BUSY_MQTT}"),
    "send-unstored": f"{LIGHT} {BUSY_MQTT} {ISOLATED}",
    "forget-holders": f"{LIGHT} {BUSY_MQTT} mqtt_varied=1",
    "read-unconfirmed": f"{LIGHT} {DEPOSED_LEADER}",
    "discard-survivor": f"{LIGHT} shop_every_ms=0 stop_every_ms=0 voters=1 folders=0 power_every_ms=3000 total_every_ms=0",
    "discard-stale-save": f"{LIGHT} shop_every_ms=0 stop_every_ms=1000 step_every_ms=0 total_every_ms=2000",
    "spare-needed-copy": f"{LIGHT} replicas=2 min_isr=2 shop_every_ms=0 stop_every_ms=0 sick_every_ms=4000",
    "evict-oldest-first": f"{FLOOD} flood_per_mille=800 ttl_ms=0",
    "keep-expired": f"{FLOOD} flood_per_mille=100 ttl_ms=50",
    "overtake-refused": f"{LIGHT} shop_every_ms=0 overload_per_mille=100 push_every_ms=10",
    "keep-waiting": f"groups=4 {BUSY_GROUPS}",
    "unfenced-dead-letter": f"groups=6 {BUSY_GROUPS} nodes=3 replicas=3 isolate_every_ms=3000 change_every_ms=0 total_every_ms=0",
}


def build() -> Path:
    """Builds the simulator and returns its path."""
    subprocess.run(["cargo", "build", "--quiet", "--profile", "sim", "-p", "broky-sim", "--bin", "sim"], cwd=ROOT, check=True)
    return ROOT / "target" / "sim" / "sim"


def find(binary: Path, bug: str, judge: str, seeds: int) -> tuple[str, str, str] | None:
    """Runs seeds until one fails. Returns that seed, the broken rule and the finding, or None."""
    def simulate(*arguments: str) -> subprocess.CompletedProcess[str]:
        options = [f"--set={option}" for option in f"{NO_ACCIDENTS} {OPTIONS.get(bug, '')}".split()]
        command = [str(binary), "--judge", judge, "--jobs", "1", "--worlds", "large", *options, *arguments]
        return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    run = simulate("--plant", bug, "--seeds", str(seeds))
    found = re.search(r"^seed=(\d+) .*\nFAILED ([^:]*): (.*)", run.stdout, re.MULTILINE)
    # The stage `sim` runs the seeds without a bug, but not with these options.
    if found and bug in OPTIONS and (sound := simulate("--from", found[1], "--seeds", "1")).returncode != 0:
        raise SystemExit(f"planted-bugs: {bug}: seed {found[1]} also fails without the bug\n{sound.stdout}{sound.stderr}")
    if found:
        return found[1], found[2], found[3]
    if run.returncode != 0:
        raise SystemExit(f"planted-bugs: {bug}, {judge}: exit code {run.returncode}\n{run.stdout}{run.stderr}")
    return None


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("bugs", nargs="*", metavar="BUG", help="default: all")
    parser.add_argument("--seeds", type=int, default=200, help="number of seeds that may pass first (default 200)")
    parser.add_argument("--binary", type=Path, help="a simulator that is built; default: build it")
    args = parser.parse_args()
    unknown = [bug for bug in args.bugs if bug not in BUGS]
    if unknown:
        parser.error(f"no such bug: {', '.join(unknown)}; there are {', '.join(BUGS)}")
    try:
        binary = args.binary.resolve() if args.binary else build()
    except (OSError, subprocess.CalledProcessError) as error:
        print(f"planted-bugs: the simulator cannot be built: {error}", file=sys.stderr)
        return 2
    begun, missed = time.monotonic(), 0
    print(f"{'bug':25}{'judge':9}{'seed':>5}  rule, or kind of finding")
    with concurrent.futures.ThreadPoolExecutor(os.cpu_count()) as pool:
        runs = [(bug, judge, pool.submit(find, binary, bug, judge, args.seeds))
                for bug in args.bugs or BUGS for judge in JUDGES
                if judge == "rules" or bug not in BUGS_FOR_RULES]
        for bug, judge, run in runs:
            found = run.result()
            missed += found is None
            seed, rule, finding = found or ("-", "NOT FOUND", f"in {args.seeds} seeds")
            print(f"{bug:25}{judge:9}{seed:>5}  {rule}: {finding[:110]}", flush=True)
            if bug in BUGS_FOR_RULES:
                print(f"{bug:25}{'checker':9}{'-':>5}  not judged: histories have no consumer groups, times to live or MQTT")
    print(f"{missed} not found; {time.monotonic() - begun:.0f} s")
    return 1 if missed else 0
