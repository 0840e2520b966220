"""Restarts three nodes in turn, while their clients reach them only through nginx with packaging/nginx/broky.conf.

    scripts/check proxy [--binary target/release/broky]

nginx has one port for each node, and one that balances over all three. A producer, a subscriber and a worker use each port. A node
stays down until nginx has answered 502 to each client of its port. Needs Debian's package nginx. Fails when

- a client ends, or reports a loss;
- a subscriber misses, repeats or reorders a message;
- a worker misses a message;
- nginx takes all nodes out of service.
"""

from __future__ import annotations

import re
from collections import Counter
from pathlib import Path

from checks.nodes import Cluster, Node, is_listening, port_of, wait_for
from checks.script import need_tool, new_parser, run_part
from checks.traffic import Counts, Group, Producer, Reader, start_client
from checks.web.shipped import nginx_command, nginx_site, replace

CALLS = ("PushStream", "Subscribe", "Consume")


def grpc_site(folder: Path, name: str, nodes: list[str], listen: str) -> str:
    """The two blocks for gRPC, with a log of the calls."""
    blocks = re.findall(r"(?ms)^\w.*?^}", nginx_site(folder, nodes, "unused", listen))
    site = "\n".join(block for block in blocks if "broky_grpc" in block).replace("broky_grpc", name)
    return replace(site, "access_log off;", f"access_log {folder}/calls.log calls;")


class Proxy:
    """nginx. `addresses` has its address for each node by name, and for all nodes as `all`."""

    def __init__(self, cluster: Cluster) -> None:
        self.folder = cluster.folder / "nginx"
        self.folder.mkdir()
        upstreams = {node.name: [node.address] for node in cluster.nodes} | {"all": cluster.clients}
        self.addresses = {name: cluster.free_address() for name in upstreams}
        sites = [grpc_site(self.folder, name, nodes, self.addresses[name]) for name, nodes in upstreams.items()]
        command = nginx_command(self.folder, "\n".join(["log_format calls '$server_port $status $uri';", *sites]))
        cluster.serve("nginx", command, lambda: is_listening(self.addresses["all"]))

    def has_failed_each_call(self, node: Node) -> bool:
        log = (self.folder / "calls.log").read_text()
        return all(f"{port_of(self.addresses[node.name])} 502 /broky.v1.Broker/{call}\n" in log for call in CALLS)


class Clients:
    """The subscriber, the worker and the producer at one address. The first two read the messages of all producers."""

    def __init__(self, cluster: Cluster, name: str, address: str) -> None:
        read = ("sub", "load.*", "--format", r"%k %p\n")
        self.reader = Reader(start_client(cluster, f"subscriber-{name}", *read, server=address))
        self.group = Group(name)
        self.group.members.append(start_client(cluster, f"worker-{name}", *read, "--group", name, server=address))
        self.producer = Producer(start_client(cluster, f"producer-{name}", "push", "--keyed", server=address), f"load.{name}")

    def are_subscribed(self) -> bool:
        self.check()
        return all("subscribed to" in client.err.read_text() for client in (self.reader.client, *self.group.members))

    def check(self) -> None:
        for client in (self.reader.client, self.producer.client, *self.group.members):
            client.check()


def count_pushed(everyone: list[Clients]) -> Counts:
    return sum((clients.producer.counts() for clients in everyone), Counter())


def wait_for_subscribers(everyone: list[Clients]) -> None:
    """Waits until all subscribers have the messages that were pushed so far."""
    pushed = count_pushed(everyone)

    def missing() -> dict[str, Counts]:
        """Counts by the producer's prefix, which shows whether a subscriber or a producer is stuck."""
        for clients in everyone:
            clients.check()
        lacks = {clients.reader.client.name: clients.reader.missing(pushed).elements() for clients in everyone}
        return {name: Counter(key.rpartition(".")[0] for key in keys) for name, keys in lacks.items()}

    def explain() -> str:
        commands = [client for clients in everyone for client in (clients.reader.client, clients.producer.client)]
        said = {client.name: (client.process.poll(), client.err.read_text()[-500:]) for client in commands}
        return f"(they lack {missing()}; the exit codes and notices are {said})"

    wait_for(f"all subscribers read {pushed.total()} messages", lambda: not any(missing().values()), explain=explain)


def restart(cluster: Cluster, node: Node, proxy: Proxy, everyone: list[Clients]) -> None:
    def has_failed() -> bool:
        for clients in everyone:
            clients.check()
        return proxy.has_failed_each_call(node)

    cluster.wait_until_may_stop(node)
    node.stop()
    cluster.wait_for(f"nginx answers 502 for {node.name}", has_failed)
    cluster.start()
    wait_for_subscribers(everyone)


def check(binary: str) -> str:
    cluster = Cluster(binary, "--workers", "2", "--memory", "64MiB", "--vbuckets", "64")
    # Nothing listens at the published address, so no client can bypass nginx.
    cluster.add_flags("--advertise", cluster.free_address())
    with cluster:
        proxy = Proxy(cluster)
        everyone = [Clients(cluster, name, address) for name, address in proxy.addresses.items()]
        cluster.wait_for("all readers have subscribed", lambda: all(clients.are_subscribed() for clients in everyone))
        for clients in everyone:
            clients.producer.push(1)
            clients.producer.thread.start()
        wait_for_subscribers(everyone)
        for node in cluster.nodes:
            restart(cluster, node, proxy, everyone)
        for clients in everyone:
            clients.producer.finish()
        wait_for_subscribers(everyone)
        pushed = count_pushed(everyone)
        for clients in everyone:
            clients.group.wait_for_all(pushed)
        outage = re.search(r'.*no live upstreams.*"grpc://all".*', (proxy.folder / "error.log").read_text())
        assert not outage, f"nginx has taken all nodes out of service: {outage[0]}"
        return f"{len(everyone)} subscribers and {len(everyone)} workers got all {pushed.total()} messages"


def main() -> None:
    binary = new_parser(__doc__).parse_args().binary
    need_tool("nginx")
    run_part("a rolling restart behind nginx", lambda: check(binary))
