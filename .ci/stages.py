"""The stages of `.ci/run`. Each is a bash command that runs in the root of the checkout, with the seed in `$SEED`.

A stage stands below the stages that it needs. Otherwise, earlier stages start first. So builds that others wait for come early.
"""

from __future__ import annotations

import enum
import re
from dataclasses import dataclass, field

from tools import ROOT

LEVELS = {
    "quick": "for each commit: format, lint, and the tests of what changed",
    "gate": "before a change lands",
    "long": "for a release: the gate, many seeds, all chaos scenarios, Kubernetes, other platforms, interfaces, benchmarks",
}
ALL, GATE, LONG = ("quick", "gate", "long"), ("gate", "long"), ("long",)


class Load(enum.Enum):
    """How a stage uses the machine, and so which other stages may run beside it."""

    COMPUTES = enum.auto()  # has no deadline, and runs at the lowest priority
    WAITS = enum.auto()  # has deadlines, but leaves room for another such stage
    STRAINS = enum.auto()  # has deadlines, and needs the cores; only stages that compute run beside it
    MEASURES = enum.auto()  # judges times, and runs alone


@dataclass(frozen=True)
class Stage:
    name: str
    levels: tuple[str, ...]  # none for a build, which runs when another stage needs it
    load: Load
    about: str
    command: str
    needs: tuple[str, ...] = ()
    tools: tuple[str, ...] = ()  # of `tools.TOOLS`
    # The folder of cargo that the stage locks. A stage with deadlines must not wait for a build of the lowest priority.
    locks: str | None = None
    variables: dict[str, str] = field(default_factory=dict)
    minutes_max: int = 45


def from_readme(start: str) -> str:
    """A command as the README has it. When the README lacks it, the command fails."""
    found = re.search(rf"^{re.escape(start)}.*", (ROOT / "README.md").read_text(), re.MULTILINE)
    return found[0] if found else f"echo 'README.md lacks the command {start}' >&2; exit 1"


# Copies, because cargo replaces the files in target/release while other stages use them.
BROKY = "target/ci/broky"
STATIC = "target/static/relinked/broky"
WHEEL = "target/ci/wheel"
FAST_WHEEL = "target/ci/wheel-release"
OLD = "target/ci/broky-old"
OLD_WHEEL = "target/ci/wheel-old"
REFUSED = "target/ci/broky-refused"
SIM = "target/sim/sim"
SEED_TESTS = "--profile sim --locked --package broky-sim --test seeds"
# Without optimization, the harness would need two cores for the usual rate of 5,000 messages a second.
CHAOS = "target/debug/chaos --untimed --rate-max 1000"
SHORT_CHAOS = f"{CHAOS} --binary {BROKY} --minutes 0.25"
# With cgroups of version 2, the harness can limit the memory of nodes only when it is alone in its group.
OWN_CGROUP = "$([ ! -e /sys/fs/cgroup/cgroup.controllers ] || [ ! -d /run/systemd/system ] || echo systemd-run --scope -p Delegate=yes)"
# Clippy checks each crate while it is compiled. A separate `cargo clippy` would check all crates a second time.
CLIPPY = {"RUSTC_WORKSPACE_WRAPPER": str(ROOT / ".ci/clippy-rustc"), "CARGO_INCREMENTAL": "0"}
WAITS_TOOLS = ("linux", "root", "network-lab", "clients", "languages", "grpc-go", "grpc-java", "nginx", "haproxy")
STUBS_TOOLS = ("linux", "clients", "languages", "grpc-go", "grpc-java")
SERVICE_TOOLS = ("linux", "clients", "languages", "grpc-go", "nginx", "haproxy")
HOURS = 12 * 60

COMPUTES, WAITS, STRAINS, MEASURES = Load
TABLE = [
    Stage("format", ALL, WAITS, "rustfmt",
          "for folder in . python cluster-tests/fuzz proto/generate; do cargo fmt --all --check --manifest-path $folder/Cargo.toml; done"),
    Stage("lint-python", ALL, WAITS, "ruff and mypy, for all Python code", ".ci/lint-python", tools=("lint",)),
    Stage("runner", GATE, WAITS, "the tests of .ci/run itself", "python3 -B -m unittest discover --start-directory .ci"),
    Stage("changed", ("quick",), STRAINS, "clippy, and the tests of the changed crates", ".ci/changed",
          tools=("linux",), locks="debug"),
    Stage("workflows", GATE, WAITS, "actionlint for the hosted CI, and shellcheck for the local Kubernetes",
          "actionlint; shellcheck cluster-tests/checks/kubernetes/init", tools=("audit",)),
    Stage("dependencies", GATE, WAITS, "cargo-deny: licences, sources and duplicates",
          "cargo deny --locked check licenses sources bans; cargo deny --locked --manifest-path python/Cargo.toml check"
          " --config deny.toml --allow unmatched-skip --allow unnecessary-skip licenses sources bans",
          tools=("audit",)),
    # Not in the gate, because a new advisory changes the verdict for the same code.
    Stage("advisories", LONG, WAITS, "cargo-deny: vulnerable, unmaintained and yanked dependencies", """
          cargo deny --locked check advisories
          cargo deny --locked --manifest-path python/Cargo.toml check --config deny.toml advisories""", tools=("advisories",)),
    Stage("chart", GATE, WAITS, "lints and renders the Helm chart", "scripts/check chart", tools=("helm", "prometheus", "history")),

    Stage("build-release", (), COMPUTES, "the optimized program",
          f"cargo build --release --locked; install target/release/broky {BROKY}", locks="release"),
    Stage("clippy", GATE, COMPUTES, "clippy on all Rust code, while it compiles the tests",
          "cargo build --workspace --all-targets --locked", locks="debug", variables=CLIPPY),
    Stage("build-static", (), WAITS, "links that program statically", "scripts/build-static --relink",
          needs=("build-release",), tools=("linux",), locks="release"),
    Stage("demo", GATE, STRAINS, "the README's demo, and one with four workers",
          f"{from_readme('cargo run --release -- demo')}; {BROKY} demo README.md --workers 4 --lines 500000",
          needs=("build-release",), locks="release"),
    # `cargo run` would compile the program again, because the tests enable more features of its libraries.
    Stage("quick-look", GATE, STRAINS, "the demo without optimization", "target/debug/broky demo", needs=("clippy",), locks="debug"),
    Stage("build-wheel", (), COMPUTES, "the Python client for manylinux, with clippy and without optimization",
          f"scripts/build-wheel --dev --out {WHEEL}",
          tools=("wheels",), locks="python", variables=CLIPPY),
    Stage("build-sim", (), COMPUTES, "the simulator with its tests of large worlds",
          f"cargo build {SEED_TESTS} --bin sim", locks="sim", variables=CLIPPY),
    Stage("build-go", (), COMPUTES, "the package for Go, and so Go's standard library", "go build -C examples -o /dev/null worker.go",
          tools=("languages",), variables={"GOCACHE": str(ROOT / "target/go"), "CGO_ENABLED": "0"}),
    Stage("build-old", (), COMPUTES, "the last release, with little optimization",
          f'install "$(scripts/build-released last --dev)" {OLD}', tools=("linux", "history"), locks="released"),

    Stage("tests", GATE, STRAINS, "the README's test command", from_readme("cargo test --workspace"),
          needs=("clippy",), tools=("linux",), locks="debug", variables=CLIPPY),
    Stage("tests-grpc", LONG, STRAINS, "the promises' tests again, with gRPC instead of the plain framing",
          "BROKY_GRPC_ONLY=1 cargo test --workspace --test promises",
          needs=("clippy",), tools=("linux",), locks="debug", variables=CLIPPY),
    Stage("root-tests", GATE, STRAINS, "the tests that need root, Docker or libfaketime",
          "cargo test --workspace --test commands --test processes -- --ignored --skip ipv6",
          needs=("clippy",), tools=("linux", "root", "docker", "faketime"), locks="debug", variables=CLIPPY),
    Stage("ipv6", GATE, WAITS, "the test that needs IPv6",
          "cargo test --workspace --test commands --test processes -- --ignored ipv6",
          needs=("clippy",), tools=("linux", "ipv6"), locks="debug", variables=CLIPPY),
    Stage("chaos", GATE, STRAINS, "chaos scenarios of 15 seconds: kills, a pause, a cut, a power cut and a sick node", f"""
          {SHORT_CHAOS} --tls --scenario bounce
          BROKY_GRPC_ONLY=1 {SHORT_CHAOS} --scenario pause
          {SHORT_CHAOS} --scenario backlog --scenario power
          {SHORT_CHAOS} --workers 4 --scenario names --scenario sick
          {SHORT_CHAOS} --workers 1 --scenario partition""", needs=("clippy", "build-release"), tools=("linux",)),
    Stage("chaos-majority", GATE, WAITS, "chaos scenarios that lose the majority, without and with data directories",
          f"{SHORT_CHAOS} --scenario refound --scenario quorum-disk", needs=("clippy", "build-release"), tools=("linux",)),
    Stage("chaos-shipped", GATE, STRAINS, "nodes with a memory limit, saves, small disks and a wrong clock: each accident once",
          f"{OWN_CGROUP} {CHAOS} --binary {BROKY} --minutes 0 --scenario shipped",
          needs=("clippy", "build-release"), tools=("linux", "root", "faketime")),
    Stage("chaos-more", LONG, STRAINS, "ten more chaos scenarios of 15 seconds", f"""
          BROKY_GRPC_ONLY=1 {SHORT_CHAOS} --scenario replace
          {SHORT_CHAOS} --scenario overlap --scenario total
          {SHORT_CHAOS} --scenario changes --scenario counter --scenario mqtt
          {SHORT_CHAOS} --scenario zone --scenario saturated --scenario cut-link
          {SHORT_CHAOS} --workers 1,4,16 --scenario churn""", needs=("clippy", "build-release"), tools=("linux",)),
    Stage("accept", GATE, STRAINS, "the promises of one node, with 1 GiB", f"scripts/check accept --quick --binary {BROKY}",
          needs=("build-release",), tools=("linux",)),
    Stage("alerts", LONG, WAITS, "each alert fires for its cause, and none in a rolling restart",
          f"scripts/check alerts --binary {BROKY}", needs=("build-release",), tools=("linux", "prometheus", "faketime")),
    Stage("starved", GATE, WAITS, "a founding and a rolling restart on a starved host",
          f"scripts/check starved --binary {BROKY}", needs=("build-release",), tools=("linux",)),
    Stage("queues", GATE, STRAINS, "groups as work queues, on five nodes; floods of three queues",
          f"scripts/check queues --binary {BROKY}; scripts/check queues --binary {BROKY} floods",
          needs=("build-release",), tools=("linux",)),
    Stage("subscribers", GATE, STRAINS, "5,000 subscribers on five nodes, one of which is killed; resumes between two versions",
          f"scripts/check subscribers --binary {BROKY} --gateway target/debug/gateway --untimed --nodes 5 --subscribers 5000"
          f" --others 20000 --old {OLD} wide narrow mixed", needs=("build-release", "clippy", "build-old"), tools=("linux",)),
    Stage("jobs", GATE, STRAINS, "scheduled jobs, dead letters, workers in Node and Go, planned stops and backups",
          f"scripts/check jobs --binary {BROKY}; scripts/check stops --binary {BROKY}",
          needs=("build-release", "build-go"), tools=("linux", "languages")),
    Stage("clients", GATE, STRAINS, "the packages for TypeScript and Go: kills, frozen nodes, their calls and their settings",
          f"scripts/check clients --binary {BROKY} kills freezes calls variables joined",
          needs=("build-release", "build-go"), tools=("linux", "languages")),
    Stage("clients-all", LONG, STRAINS, "these packages also with bad links, bad input, users and services",
          f"scripts/check clients --binary {BROKY}", needs=("build-release", "build-go"), tools=("linux", "languages")),
    Stage("workers", GATE, STRAINS, "the workers of all four languages: a crash, a blocked job and a killed worker",
          f"scripts/check workers --binary {BROKY} --wheel {WHEEL}/*.whl crash blocked_job kill",
          needs=("build-release", "build-wheel", "build-go", "clippy"), tools=("linux", "languages")),
    Stage("workers-all", LONG, STRAINS, "these workers also with pauses, a slow link and time limits",
          f"scripts/check workers --binary {BROKY} --wheel {WHEEL}/*.whl",
          needs=("build-release", "build-wheel", "build-go", "clippy"), tools=("linux", "languages")),
    Stage("client-packages", GATE, WAITS, "the tests of these packages; tsc, gofmt and go vet for them and their manual pages",
          "scripts/check client-packages", needs=("build-go",), tools=("languages",)),
    Stage("interop", GATE, WAITS, "generated gRPC clients, reflection and promtool", f"scripts/check interop --binary {BROKY}",
          needs=("build-release",), tools=("linux", "clients", "prometheus")),
    Stage("feeds", GATE, WAITS, "grpcurl, and the manual's gRPC programs in four languages through kills and freezes",
          f"scripts/check feeds --binary {BROKY}", needs=("build-release", "build-go", "clippy"),
          tools=("linux", "clients", "languages", "grpcurl", "jq", "grpc-go", "grpc-java")),
    Stage("stubs", GATE, STRAINS, "batches, readers and workers in Python, Go and Java under broky chaos",
          f"scripts/check stubs --binary {BROKY} default", needs=("build-release", "build-go"), tools=STUBS_TOOLS),
    Stage("stubs-all", LONG, MEASURES, "the same with a limit for waits, and with gaps and crashes",
          f"scripts/check stubs --binary {BROKY} --seed 2 --max-wait 15s", needs=("build-release", "build-go"), tools=STUBS_TOOLS),
    Stage("service", GATE, WAITS, "requests and scheduled jobs in Python and Go: with TLS and users, and behind both proxies",
          f"scripts/check service --binary {BROKY} secure nginx haproxy", needs=("build-release", "build-go"), tools=SERVICE_TOOLS),
    Stage("service-chaos", LONG, STRAINS, "the same service under broky chaos with all faults",
          f"scripts/check service --binary {BROKY} chaos", needs=("build-release", "build-go"), tools=SERVICE_TOOLS),
    Stage("waits", GATE, STRAINS, "each kind of client leaves a node that is cut off, and reads from a lone survivor",
          f"scripts/check waits --binary {BROKY} --wheel {WHEEL}/*.whl --quick direct haproxy survivor",
          needs=("build-release", "build-wheel", "build-go"), tools=WAITS_TOOLS),
    Stage("gaps", GATE, STRAINS, "no client gets a gap beside floods of other keys on full nodes",
          f"scripts/check gaps --binary {BROKY} --wheel {WHEEL}/*.whl",
          needs=("build-release", "build-wheel", "build-go"), tools=("linux", "clients", "languages")),
    Stage("firewalls", GATE, WAITS, "a rule that drops some packets of the raft leader does not stop the other nodes",
          f"scripts/check firewalls --binary {BROKY} in-leader-3 out-leader-3", needs=("build-release",),
          tools=("linux", "root", "network-lab")),
    Stage("firewalls-all", LONG, MEASURES, "each such rule, at the raft leader and at a follower, on three and five nodes",
          f"scripts/check firewalls --binary {BROKY}", needs=("build-release",), tools=("linux", "root", "network-lab")),
    Stage("ports", GATE, STRAINS, "a steady load of jobs, requests or lists at any node dials no connections",
          f"scripts/check ports --binary {BROKY} --jobs 3000 plain calls", needs=("build-release",), tools=("linux", "root", "network-lab")),
    Stage("ports-all", LONG, STRAINS, "100,000 such jobs at a node with 2,000 ports, also with TLS",
          f"scripts/check ports --binary {BROKY}", needs=("build-release",), tools=("linux", "root", "network-lab")),
    Stage("mistakes", GATE, WAITS, "broky chaos exposes wrong programs, and passes the correct one",
          f"scripts/check mistakes --binary {BROKY} --seeds 1 --seconds 30 --shop-seconds 120 no-retry-key no-token one-address no-deadline"
          " correct key-in-retry timeout-is-success charges-twice crashed-shop",
          needs=("build-release",), tools=("linux", "clients")),
    Stage("mistakes-all", LONG, STRAINS, "the same with ten seeds, with gaps, and with a limit for waits",
          f"scripts/check mistakes --binary {BROKY}", needs=("build-release",), tools=("linux", "clients")),
    Stage("openapi", LONG, WAITS, "schemathesis with the OpenAPI document; streams in requests and httpx",
          f"scripts/check openapi --binary {BROKY}", needs=("build-release",), tools=("linux", "openapi")),
    Stage("bench-modes", LONG, STRAINS, "each mode of the benchmark by the brokers' counts, and bad peers",
          f"scripts/bench/check --binary {BROKY}", needs=("build-release",), tools=("linux", "nats", "valkey")),
    Stage("floods", GATE, WAITS, "the reports name a flood, and an operator closes connections",
          f"scripts/check floods --binary {BROKY}", needs=("build-release",), tools=("linux",)),
    Stage("page", GATE, STRAINS, "the status page in a browser", f"scripts/check page --binary {BROKY}",
          needs=("build-release",), tools=("linux", "browser")),
    Stage("http", GATE, STRAINS, "HTTP in a browser behind nginx, while nodes are killed",
          f"scripts/check http --binary {BROKY}", needs=("build-release",), tools=("linux", "browser")),
    Stage("proxy", GATE, WAITS, "subscribers, workers and producers behind nginx, in a rolling restart",
          f"scripts/check proxy --binary {BROKY}", needs=("build-release",), tools=("linux", "nginx")),
    Stage("customers", LONG, STRAINS, "pages in Firefox and Chromium with tokens that expire, while nodes are killed",
          f"scripts/check customers --binary {BROKY}", needs=("build-release",), tools=("linux", "browser", "firefox", "jwt")),
    Stage("connections", GATE, STRAINS, "more connections than a node can hold", f"scripts/check connections --binary {BROKY}",
          needs=("build-release",), tools=("linux",)),
    Stage("memory", GATE, STRAINS, "the manual's table of the memory, and the limits in the status",
          f"scripts/check memory --binary {BROKY}; scripts/check shortages --binary {BROKY}",
          needs=("build-release",), tools=("linux",)),
    Stage("cgroups", GATE, STRAINS, "nodes with default settings survive bursts and a save in cgroups of 256 MiB",
          f"scripts/check cgroups --binary {BROKY} --workers 4 --loads uploads rooms full-burst restart;"
          f" scripts/check cgroups --binary {BROKY} --workers 4 --loads answers drift --resize",
          needs=("build-release",), tools=("linux", "root")),
    # Not in the gate, because its guest does not start on every host.
    Stage("cgroups-2", LONG, STRAINS, "frozen gRPC subscribers beside a flood, in a cgroup of version 2",
          f"scripts/check cgroups --binary {BROKY} --workers 4 --version-2 --nodes 1 --clients 100 --calls 'grpc PubSub/Subscribe, flood'",
          needs=("build-release",), tools=("linux", "root", "user-mode-linux")),
    Stage("calls", LONG, STRAINS, "each call with its largest answer, from 1,000 clients that read slowly or never",
          f"scripts/check cgroups --binary {BROKY} --workers 4 --calls", needs=("build-release",), tools=("linux", "root")),
    Stage("threads", GATE, STRAINS, "a light load runs on one thread, and a heavy one on all",
          f"scripts/check threads --binary {BROKY}", needs=("build-release",), tools=("linux",)),
    Stage("counts", GATE, STRAINS, "the work for a message, a job, a request and a list stays near its recorded counts",
          f"scripts/bench/counts --broky {BROKY} --shapes 1x1,1x7,3x1 --works alone --seconds 2 --check;"
          f" scripts/bench/counts --broky {BROKY} --shapes 1x1 --works calls --check",
          needs=("build-release",), tools=("linux", "valgrind")),
    Stage("compose", GATE, WAITS, "three containers, one of them killed; with TLS; stopped and started with all data; five with users",
          f"scripts/check compose --binary {STATIC}", needs=("build-static",), tools=("docker",)),
    Stage("chaos-containers", LONG, STRAINS, "chaos with containers that are cut off",
          f"{CHAOS} --containers --binary {STATIC} --minutes 0.3 --scenario partition",
          needs=("clippy", "build-static"), tools=("docker",)),
    Stage("python", GATE, WAITS, "the Python package: mypy, its stubs and its tests",
          f"scripts/check python --binary {BROKY} --wheel {WHEEL}/*.whl", needs=("build-release", "build-wheel")),
    Stage("mqtt", GATE, STRAINS, "MQTT: real clients, users, failovers and full queues",
          f"scripts/check mqtt --binary {BROKY} --wheel {WHEEL}/*.whl",
          needs=("build-release", "build-wheel"), tools=("linux", "mosquitto", "mqtt.js", "paho")),
    Stage("readme", GATE, STRAINS, "pastes the README's blocks into a shell",
          f"scripts/check readme --binary {BROKY} --wheel {WHEEL}/*.whl",
          needs=("build-release", "build-wheel"), tools=("linux", "grpcurl")),
    Stage("recipes", GATE, STRAINS, "the tutorial, the recipes and the example application, as they are written",
          f"scripts/check recipes --binary {BROKY} --wheel {WHEEL}/*.whl",
          needs=("build-release", "build-wheel", "build-go"),
          tools=("linux", "curl", "languages", "browser", "jwt", "mosquitto", "openssl")),
    Stage("manual", GATE, WAITS, "builds the site; checks all links, and the generated reference",
          f"scripts/manual/build; scripts/manual/reference --binary {BROKY} --check",
          needs=("build-release",), tools=("linux", "mdbook")),
    Stage("upgrade", GATE, STRAINS, "an upgrade from the last release, one node at a time and under load",
          f"scripts/check upgrade --binary {BROKY} --old {OLD}; scripts/check kafka --binary {BROKY} --old {OLD} check_released",
          needs=("build-release", "build-old", "build-go"), tools=("linux", "history", "languages", "clients")),
    Stage("kafka", GATE, WAITS, "fanout and the Kafka source, with librdkafka's mock cluster",
          f"scripts/check kafka --binary {BROKY}", needs=("build-release",), tools=("clients",)),
    Stage("build-fast-wheel", (), COMPUTES, "the optimized Python client", f"scripts/build-wheel --out {FAST_WHEEL}",
          tools=("wheels",), locks="python", variables=CLIPPY),
    # Nothing keeps this Debian package, so it needs no good compression.
    Stage("build-files", (), COMPUTES, "all files of a release, around the static program",
          f"scripts/release --binary {STATIC} --out target/ci/files", needs=("build-static", "build-fast-wheel"),
          tools=("wheels",), locks="python", variables={**CLIPPY, "DPKG_DEB_COMPRESSOR_LEVEL": "1"}),
    Stage("packages", LONG, WAITS, "installs the wheel, the Debian package and the archive",
          "scripts/check package target/ci/files", needs=("build-files",), tools=("wheels",)),

    # Its own settings optimize all its libraries, which takes minutes and saves seconds.
    Stage("build-semver", (), COMPUTES, "cargo-semver-checks",
          "cargo install cargo-semver-checks@0.51.0 --locked --debug --root target/tools/semver"
          """ --config 'profile.dev.package."*".opt-level=0'""",
          variables={"CARGO_PROFILE_DEV_DEBUG": "0", "CARGO_INCREMENTAL": "0"}),
    Stage("platforms", LONG, COMPUTES, "clippy for macOS and Windows, with the oldest supported Rust",
          "scripts/check platforms", tools=("cross",), locks="cross", variables={"CARGO_INCREMENTAL": "0"}),
    Stage("interface", LONG, COMPUTES, "compares the interfaces of the four clients with the last release",
          "PATH=$PWD/target/tools/semver/bin:$PATH scripts/check interface",
          needs=("build-semver", "build-go"), tools=("linux", "history", "griffe", "languages"), variables={"CARGO_INCREMENTAL": "0"}),
    Stage("fuzz", LONG, COMPUTES, "20,000 inputs or 20 seconds for each fuzz target",
          "SEED=1 scripts/check fuzz --dev --seconds 20 --inputs 20000",
          tools=("linux",), locks="fuzz", variables={"CARGO_PROFILE_DEV_DEBUG": "0", "CARGO_INCREMENTAL": "0"}),
    Stage("models", LONG, COMPUTES, "three more rounds of the costly property tests and models", """
          for round in 2 3 4; do
              PROPTEST_RNG_SEED=$round cargo test --workspace --test check --test codec --test group --test model --test properties -- \
                  properties:: panics_a_broker model:: any_history any_commands
          done""", needs=("clippy",), variables=CLIPPY),
    Stage("sim", GATE, COMPUTES, "the simulator's tests of large worlds, 100 large seeds and 1,100 small ones",
          f"cargo test {SEED_TESTS}; {SIM} --worlds large --seeds 100; {SIM} --worlds small --seeds 1000;"
          f" {SIM} --worlds small --seeds 100 --set sick_every_ms=4000 --set majority_every_ms=0",
          needs=("build-sim",), locks="sim", variables=CLIPPY),
    # Without optimization, because scripts/control-sim compiles all its libraries again.
    Stage("control-sim", GATE, COMPUTES, "the simulation of the control plane finds each of its planted bugs, and five seeds pass", """
          for pair in trust-survivors:firewall same-numbers:two-founders name-proves-end:namesakes follow-unasked:stale-founder \
                  join-any-caller:staging keep-reverted-log:old-folder inherit-across-split:saved-side keep-low-numbers:false-word \
                  follow-own-clock:wrong-clock discard-old-save:last-machine trust-any-peer:minority \
                  trust-any-byte:no-calls-in; do
              target/debug/control-sim --plant "${pair%:*}" --case "${pair#*:}" --seeds 10
          done
          target/debug/control-sim --seeds 5""", needs=("clippy",)),
    Stage("planted-bugs", GATE, COMPUTES, "the simulator and the checker find each planted bug",
          f"scripts/check planted-bugs --binary {SIM}", needs=("build-sim",)),

    Stage("build-harness", (), COMPUTES, "the optimized simulator and chaos harness",
          "cargo build --release --locked --package broky-sim --package cluster-tests --package broky-gateway"
          " --bin sim --bin chaos --bin gateway",
          tools=("linux",), locks="release"),
    Stage("build-dist", (), COMPUTES, "the static program with link-time optimization", "scripts/build-static",
          tools=("linux",), minutes_max=HOURS),
    Stage("build-refused", (), COMPUTES, "the newest release whose nodes are refused, with little optimization",
          f'install "$(scripts/build-released 0.6.0 --dev)" {REFUSED}', tools=("linux", "history"), locks="released"),
    Stage("build-old-wheel", (), COMPUTES, "the Python client of the last release, without optimization",
          f'"$(scripts/build-released last --source)/scripts/build-wheel" --dev --out {OLD_WHEEL}',
          tools=("linux", "history", "wheels"), variables={"CARGO_INCREMENTAL": "0"}),
    Stage("properties", LONG, STRAINS, "the README's test command with a new seed for the property tests",
          f'PROPTEST_RNG_SEED="$SEED" {from_readme("cargo test --workspace")}',
          needs=("clippy",), tools=("linux",), locks="debug", variables=CLIPPY),
    Stage("environments", LONG, STRAINS, "the README's test command eight times, and its demo: as another user, under limits and load",
          "scripts/check environments", tools=("linux", "root", "history", "network-lab"), minutes_max=HOURS),
    Stage("month", LONG, WAITS, "a month of Celery, Channels and workers on three small nodes: in $MINUTES, or 30",
          f'scripts/check month --binary {BROKY} --wheel {FAST_WHEEL}/*.whl --minutes "${{MINUTES:-30}}"',
          needs=("build-release", "build-fast-wheel", "build-go"), tools=("linux", "adapters", "languages"), minutes_max=HOURS),
    Stage("python-long", LONG, STRAINS, "the Python tests with all pools of Celery, a stop of five minutes and a chord of 100,000 tasks",
          f"LONG_TESTS=1 scripts/check python --binary {BROKY} --wheel {FAST_WHEEL}/*.whl", needs=("build-release", "build-fast-wheel"),
          tools=("faketime",)),
    Stage("freezes", LONG, MEASURES, "the packages for TypeScript and Go leave a frozen node within seconds",
          f"scripts/check clients --binary {BROKY} --timed freezes", needs=("build-release", "build-go"), tools=("linux", "languages")),
    Stage("waits-all", LONG, MEASURES, "the waits of each client in cuts and freezes, also behind proxies and for the last release", f"""
          scripts/check waits --binary {BROKY} --wheel {WHEEL}/*.whl
          scripts/check waits --binary {BROKY} --wheel {OLD_WHEEL}/*.whl --release last --old {OLD} --quick direct""",
          needs=("build-release", "build-wheel", "build-go", "build-old", "build-old-wheel"), tools=(*WAITS_TOOLS, "history")),
    Stage("upgrade-workers", LONG, STRAINS, "the last release's workers, Celery and Channels beside today's, through an upgrade",
          f"scripts/check upgrade-workers --binary {BROKY} --wheel {WHEEL}/*.whl --old {OLD} --old-wheel {OLD_WHEEL}/*.whl",
          needs=("build-release", "build-wheel", "build-old", "build-old-wheel", "build-go"),
          tools=("linux", "history", "adapters", "languages")),
    Stage("released-programs", LONG, STRAINS, "the last release's own tests, checks and examples, on today's packages and nodes",
          f"scripts/check released-programs --binary {BROKY} --wheel {WHEEL}/*.whl", needs=("build-release", "build-wheel", "build-go"),
          tools=("linux", "history", "languages", "curl", "browser", "jwt", "mosquitto", "openssl"), minutes_max=HOURS),
    Stage("refusal", LONG, WAITS, "a node that is too old and today's node refuse each other",
          f"scripts/check refusal --binary {BROKY} --old {REFUSED}", needs=("build-release", "build-refused")),
    Stage("release", LONG, STRAINS, "builds and installs the files of a release",
          "scripts/release --binary target/static/release/broky; scripts/check package target/files",
          needs=("build-dist", "build-fast-wheel"),
          tools=("wheels",), locks="python", variables=CLIPPY),
    Stage("from-git", LONG, STRAINS, "installs the program and both clients from the git URL of HEAD", "scripts/check from-git",
          tools=("history",)),
    Stage("macos", LONG, COMPUTES, "links the program for macOS", "scripts/check platforms --macos",
          tools=("cross", "wheels"), locks="cross", variables={"CARGO_INCREMENTAL": "0"}),
    Stage("build-arm64", (), COMPUTES, "the static program for arm64",
          "CARGO_TARGET_DIR=target/cross scripts/build-static --relink --target aarch64-unknown-linux-gnu",
          tools=("linux", "cross", "arm64"), locks="cross"),
    Stage("arm64", LONG, STRAINS, "the demo of the arm64 program, under qemu-user", "scripts/check platforms --arm64",
          needs=("build-arm64",), tools=("arm64",)),
    Stage("accept-long", LONG, STRAINS, "the promises of one node with 10 GiB, and backlogs of a million jobs",
          f"scripts/check accept --binary {BROKY}; scripts/check queues --binary {BROKY} scale",
          needs=("build-release",), tools=("linux",)),
    Stage("memory-long", LONG, STRAINS, "the resident memory of full nodes, up to 8 GiB",
          f"scripts/check memory --binary {BROKY} --fill 512 2048 8192", needs=("build-release",), tools=("linux",)),
    Stage("cgroups-long", LONG, STRAINS, "the worst loads in cgroups of up to 2 GiB, on five nodes, and on nodes of different sizes",
          f"scripts/check cgroups --binary {BROKY} --limits 256 512 2048 256,512,2048 256,256,256,256,256;"
          f" scripts/check cgroups --binary {BROKY} --workers 4 --limits 256 512 --shrink",
          needs=("build-release",), tools=("linux", "root")),
    Stage("broadcast", LONG, STRAINS, "10 MB for each of 2,000 MQTT sessions, on one node and on three with a kill",
          f"scripts/check mqtt --binary {BROKY} --wheel {WHEEL}/*.whl broadcast-1 broadcast-3",
          needs=("build-release", "build-wheel"), tools=("linux", "mosquitto", "mqtt.js", "paho")),
    Stage("bench-scripts", LONG, STRAINS, "one brief run of each benchmark script; its figures count for nothing", f"""
          python3 -m zipfile --extract {FAST_WHEEL}/*.whl target/ci/package; export PYTHONPATH=$PWD/target/ci/package
          scripts/bench/groups --binary {BROKY} --old {OLD} --runs 1 --values 10000
          scripts/bench/jobs --binary {BROKY} --old {OLD} --quick
          scripts/bench/python --binary {BROKY} --runs 1
          scripts/bench/matrix --binary {BROKY} --quick --shapes one,tls
          scripts/bench/matrix --binary {BROKY} --turns 1 --seconds 0.02 --shapes three,nine --interfaces go --works request
          scripts/bench/tasks --binary {BROKY} --runs 1 --tasks 100
          scripts/bench/channels --binary {BROKY} --runs 1
          scripts/bench/reads --binary {BROKY} --calls 500
          scripts/bench/counts --broky {BROKY} --shapes 3x1 --works burst,forwarded,stock --seconds 1
          scripts/bench/failover --broky {BROKY} --runs 1
          scripts/bench/kcat --binary {BROKY} --topic bench --fill 10000 --runs 1
          scripts/bench/logins --binary {BROKY} --runs 1
          scripts/bench/moves --broky {BROKY} --report-only
          scripts/bench/mqtt --binary {BROKY} --nats-server nats-server --seconds 0.2 --publishers 2 --subscribers 2 --sessions 20
          scripts/bench/scenes --binary {BROKY} --quick --brokers copier,broky-7,nats,jetstream,valkey --out target/ci/scenes.json
          scripts/bench/table --binary {BROKY} --quick
          scripts/bench/streams --broky {BROKY} --streams 20 --stuck 2
          scripts/bench/compare --broky {BROKY} --quick --rows 1-1-128 --quiet-wait 0 --retries 0 --report-only --out target/ci/compare.json
          scripts/bench/plot target/ci/compare.json --out target/ci/compare.svg""",
          needs=("build-release", "build-fast-wheel", "build-old", "build-harness"),
          tools=("linux", "root", "nats", "valkey", "bench", "bench-peers", "valgrind", "languages", "grpc-go", "nats-go", "node-redis",
                 "redigo", "paho-go")),
    Stage("retries", LONG, STRAINS, "retry keys at the full rate of stock gRPC for five minutes, and a million producers",
          f"scripts/check retries --binary {BROKY}", needs=("build-release",), tools=("linux", "clients", "languages", "grpc-go", "nats-go")),
    Stage("crowd", LONG, MEASURES, "10,000 idle groups: their memory, their failover, and their cost for other pushes",
          f"scripts/check crowd --binary {BROKY}", needs=("build-release",), tools=("linux",)),
    Stage("subscribers-long", LONG, MEASURES, "90,000 subscribers on nine nodes; a flood, a join, a stop and a full node; their benchmark", f"""
          scripts/check subscribers --binary {BROKY}
          scripts/bench/subscribers --binary {BROKY} --nodes 5 --subscribers 1000 --idle-seconds 1""",
          needs=("build-release", "build-harness"), tools=("linux", "nats", "network-lab")),
    Stage("networks", LONG, MEASURES, "lost zones, and slow, distant, saturated and cut links, with real TCP",
          f"scripts/check networks --binary {BROKY}; scripts/check links --binary {BROKY} --wheel {FAST_WHEEL}/*.whl",
          needs=("build-release", "build-fast-wheel"), tools=("linux", "root", "network-lab")),
    Stage("kubernetes", LONG, STRAINS, "the Helm chart on a real Kubernetes, under load",
          f"scripts/check kubernetes --binary {BROKY}", needs=("build-release",), tools=("linux", "root", "kubernetes", "helm")),
    Stage("sim-long", LONG, COMPUTES, "new seeds of the simulator: the table of accidents, and $SEEDS or 20,000 runs", """
          target/release/sim --from "$SEED" --accidents
          target/release/sim --from "$SEED" --seeds ${SEEDS:-20000}""", needs=("build-harness",), minutes_max=HOURS),
    Stage("control-sim-long", LONG, COMPUTES, "the control plane's simulation: seeds repeat, find its planted bugs, and pass for $MINUTES, or 30", """
          digest() { scripts/control-sim --from "$SEED" --seeds 10 | sed 's/.*digest//'; }
          test "$(digest)" = "$(digest)"
          for bug in trust-survivors same-numbers name-proves-end follow-unasked join-any-caller keep-reverted-log \
                  inherit-across-split keep-low-numbers follow-own-clock discard-old-save trust-any-peer trust-any-byte; do
              scripts/control-sim --from "$SEED" --plant $bug --seeds 1000
          done
          scripts/control-sim --from "$SEED" --cpu-minutes ${MINUTES:-30}""", minutes_max=HOURS),
    Stage("fuzz-long", LONG, COMPUTES, "each fuzz target with the address sanitizer: for $MINUTES, or 10",
          'scripts/check fuzz --minutes "${MINUTES:-10}"', tools=("linux",), locks="fuzz", minutes_max=HOURS),
    Stage("chaos-shipped-long", LONG, STRAINS, "new seeds for the accidents of nodes as we ship them: for $MINUTES, or 30",
          f'{OWN_CGROUP} {CHAOS} --binary {BROKY} --scenario shipped --seed "$SEED" --minutes "${{MINUTES:-30}}"',
          needs=("clippy", "build-release"), tools=("linux", "root", "faketime"), minutes_max=HOURS),
    Stage("chaos-long", LONG, MEASURES, "all chaos scenarios with their time limits: for $MINUTES each, or 2",
          f'target/release/chaos --binary {BROKY} --all --seed "$SEED" --minutes "${{MINUTES:-2}}"',
          needs=("build-release", "build-harness"), minutes_max=HOURS),
    Stage("benchmarks", LONG, MEASURES, "broky against nats-server: $RUNS runs, or 5, of $RUN_SECONDS, or 5",
          'scripts/compare --broky target/static/release/broky --runs "${RUNS:-5}" --seconds "${RUN_SECONDS:-5}" --report-only',
          needs=("build-dist",), tools=("nats", "valkey"), minutes_max=HOURS),
]
STAGES = {stage.name: stage for stage in TABLE}
