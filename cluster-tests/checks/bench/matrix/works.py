"""The cells of the matrix: the works, the shapes of the cluster, and the works and peers of each interface."""

from __future__ import annotations

from typing import NamedTuple

SMALL = 128
LARGE = 64 << 10
CALLERS = 32


class Work(NamedTuple):
    name: str
    size: int
    callers: int = 1
    keys: int = 1  # a batch has one message for each
    messages: int = 1  # the operations of one call
    subscribers: int = 0

    def describe(self) -> str:
        details = {f"{self.callers} callers": self.callers > 1, f"{self.messages:,} a call": self.messages > 1,
                   f"to {self.subscribers}": self.subscribers > 0}
        return ", ".join([self.name, *(text for text, is_shown in details.items() if is_shown)])

    def shrink(self) -> Work:
        return Work(self.name, self.size, min(self.callers, 2), min(self.keys, 10), min(self.messages, 10), min(self.subscribers, 2))


def single_calls(name: str, keys: tuple[int, int] = (100, 10)) -> list[Work]:
    return [Work(name, SMALL, CALLERS, keys[0]), Work(name, SMALL, 1, keys[0]), Work(name, LARGE, CALLERS, keys[1])]


# A replay comes first, because broky would also scan the messages of the earlier works.
WORKS = [
    Work("replay", SMALL, keys=100, messages=10_000), Work("replay", LARGE, keys=10, messages=100),
    *single_calls("push"),
    Work("batch", SMALL, keys=100, messages=100), Work("batch", LARGE, keys=10, messages=10),
    Work("fan-out", SMALL, keys=100, messages=100, subscribers=50), Work("fan-out", SMALL, keys=100, subscribers=50),
    Work("fan-out", LARGE, keys=10, subscribers=1),
    *single_calls("set"), *single_calls("get"),
    Work("list", SMALL, keys=10), Work("list", LARGE, keys=10),
    *single_calls("job", (1, 1)), *single_calls("request", (1, 1)), *single_calls("service", (1, 1)),
]


class Shape(NamedTuple):
    nodes: int
    is_elsewhere: bool = False  # the client's node leads none of its keys, and does not coordinate its queue
    is_secure: bool = False

    @property
    def copies(self) -> int:
        return min(self.nodes, 3)


SHAPES = {"one": Shape(1), "three": Shape(3), "elsewhere": Shape(3, True), "tls": Shape(3, True, True), "nine": Shape(9)}

NAMES = {"jetstream": "JetStream", "nats": "NATS core", "valkey": "Valkey", "pubsub": "Valkey pub/sub", "mosquitto": "mosquitto"}
STORES = ("jetstream", "valkey")
PEERS = {"replay": STORES, "push": STORES, "batch": STORES, "fan-out": ("nats", "pubsub", "jetstream"), "set": STORES,
         "get": ("valkey",), "list": ("valkey",), "job": STORES, "request": ("nats",), "service": ("nats",)}
# Debian has no client of NATS for Node or for the shell.
ONLY_VALKEY: dict[str, tuple[str, ...]] = {**dict.fromkeys(PEERS, ("valkey",)), **dict.fromkeys(("fan-out", "request", "service"), ("pubsub",))}


class Interface(NamedTuple):
    program: str
    kind: str  # of broky's side
    peers: dict[str, tuple[str, ...]]  # by the works that the interface offers
    early_turns: int = 0  # they do not count, because the runtime still compiles the client

    def fit(self, work: Work) -> Work:
        """The nearest work that the program can do."""
        if self.program == "shell":
            # A command gets many lines, or its start would hide their cost.
            return work._replace(callers=1, messages=work.messages * (100 if work.name == "batch" and work.size == SMALL else 1))
        if self.program == "rust" and work.name in ("push", "batch"):
            return work._replace(subscribers=1)
        return work

    def peers_of(self, work: Work, shape: Shape) -> list[str]:
        # With Valkey, `broky bench` has neither TLS nor WAIT.
        lacks = {"pubsub": shape.is_secure, "valkey": shape.copies > 1} if self.program == "rust" else {}
        return [peer for peer in self.peers[work.name] if not lacks.get(peer)]


INTERFACES = {
    "grpc": Interface("go", "grpc", {work: peers for work, peers in PEERS.items() if work != "list"}),
    "http": Interface("go", "http", PEERS),
    "mqtt": Interface("go", "mqtt", dict.fromkeys(("push", "batch", "fan-out", "set", "list", "job"), ("mosquitto",))),
    "rust": Interface("rust", "broky", {**{work: PEERS[work] for work in ("push", "batch", "fan-out", "request")}, "job": ("jetstream",)}),
    "python": Interface("python", "broky", PEERS),
    "typescript": Interface("typescript", "broky", ONLY_VALKEY, early_turns=6),
    "go": Interface("go", "broky", PEERS),
    "shell": Interface("shell", "broky", {**ONLY_VALKEY, "request": (), "service": ()}),
}
