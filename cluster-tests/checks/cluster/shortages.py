"""Reaches the limits that reject or drop data. The status must name each with its cure, and the nodes must stay ready."""

from __future__ import annotations

import hashlib
import itertools
import signal
import socket
import subprocess
from contextlib import ExitStack, suppress
from functools import partial

from checks.cluster import calls, framings
from checks.cluster.worst_requests import BROKER, field
from checks.mqtt.wire import connect, numbered
from checks.nodes import FOUR_WORKERS, Cluster, connect_to, post, request
from checks.script import new_parser, parts_of, side_by_side


def causes(cluster: Cluster) -> list[str]:
    return [it["cause"] for it in cluster.nodes[-1].report("/status")["outlook"]["shortages"]]


def expect(cluster: Cluster, cause: str, *words: str) -> None:
    """Waits until the JSON has the cause, and the commands show the words."""

    def shows(*command: str) -> bool:
        text = " ".join(cluster.output(*command, "--admin", cluster.admins[-1]).split())
        return all(word in text for word in words)

    cluster.wait_for(f"the status has {cause} with {words}", lambda: cause in causes(cluster) and shows("status"))
    cluster.wait_for(f"top has {words}", partial(shows, "top", "--once"))
    cluster.wait_until_ready()


def queues(binary: str) -> str:
    with Cluster(binary, *FOUR_WORKERS) as cluster:
        assert not causes(cluster)
        cluster.create_group("mail", "mail", backlog_max="65536", when_full="reject")
        cluster.wait_for("the queue rejects a job", lambda: post(cluster.clients[0], "/v1/groups/mail/enqueue", bytes(40_000))[0] == 429)
        expect(cluster, "queue_full", "well: ", "for mail, no member runs")
        cluster.create_group("feed", "feed", backlog_max="65536", when_full="drop_oldest")
        cluster.push((b"x" * 1000 + b"\n") * 200, "feed")
        expect(cluster, "queue_drops", "drops jobs for lack of room (feed)")
        cluster.wait_for("the rejection leaves the status", lambda: sorted(causes(cluster)) == ["queue_abandoned", "queue_drops"])
        expect(cluster, "queue_abandoned", "broky groups delete mail")
    return "queues that reject and drop are named, and a past rejection leaves the status"


def clients(binary: str) -> str:
    cluster = Cluster(binary, "--workers", "1", "--memory", "16MiB", "--mqtt-queue-max", "1MiB", size=1)
    token = hashlib.sha256(b"team").hexdigest()
    cluster.use_access('[anonymous]\npush = ["*"]\nsubscribe = ["*"]\n'
                       f'[users.team]\ntoken = "sha256:{token}"\npush = ["team.*"]\nsubscribe = ["team.*"]\n'
                       'limit = { connections = 1 }\nretained_max = "64KiB"')
    with cluster, ExitStack() as sockets:
        node, = cluster.nodes
        as_team = partial(post, node.address, authorization="Bearer team")

        def send(request: bytes) -> socket.socket:
            client = sockets.enter_context(connect_to(node.address, 60))
            with suppress(ConnectionError):
                client.sendall(request)
            return client

        reader = cluster.run("sub", "flood", stdout=subprocess.DEVNULL)
        cluster.wait_for("the reader has subscribed", lambda: node.report("/subscribers")["subscribers"])
        reader.send_signal(signal.SIGSTOP)
        cluster.push((b"x" * 100_000 + b"\n") * 400, "flood")
        reader.send_signal(signal.SIGCONT)
        expect(cluster, "slow_readers", "well: ", "broky subscribers")

        connect(node, "away", expiry=600).subscribe("news").disconnect()
        small = connect(node, packet_max=100).subscribe("news")
        connect(node).publish("news", *numbered(30, 50_000))
        expect(cluster, "mqtt_queue", "--mqtt-queue-max")
        expect(cluster, "mqtt_packet", "packet size")
        small.disconnect()

        for _ in range(12):
            send(b"POST /v1/push HTTP/1.1\r\nhost: localhost\r\ncontent-length: 4000000\r\n\r\n" + bytes(3_900_000))
        expect(cluster, "overload", "well: ", "in transit")
        sockets.close()

        cluster.wait_for("the value is rejected", lambda: as_team("/v1/push/team.a?retain", bytes(100_000))[0] == 507)
        expect(cluster, "user_values", "full: ", "for team, remove values")
        subscription = b"GET /v1/subscribe?pattern=team.a HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer team\r\n\r\n"
        assert b"200 OK" in send(subscription).recv(100)
        assert as_team("/v1/progress", [])[0] == 200, "a report of progress counts as a connection"
        assert as_team("/v1/push/team.a")[0] == 429
        expect(cluster, "user_connections", "for team, close connections")
        return ", ".join(causes(cluster))


def answers(binary: str) -> str:
    with Cluster(binary, "--workers", "1", "--connection-memory", "16MiB", size=1) as cluster, ExitStack() as sockets:
        node, = cluster.nodes
        assert post(node.address, "/v1/push/large?retain", bytes(1_000_000))[0] == 200
        frozen = [sockets.enter_context(connect_to(node.address, 60)) for _ in range(20)]
        for client in frozen:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16 << 10)
            client.sendall(b"GET /v1/values/large HTTP/1.1\r\nhost: localhost\r\n\r\n")
        served = [client for client in frozen if client.recv(12).endswith(b"200")]
        assert 0 < len(served) < len(frozen), f"{len(served)} answers fit"
        assert post(node.address, "/v1/push/light", b"x")[0] == 200
        expect(cluster, "unread_answers", "well: ", "frozen or slow clients")
        cluster.wait_for("a frozen client is reset", lambda: any(it.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) for it in served))
        assert request(node.address, "GET", "/v1/values/large", b"") == (200, bytes(1_000_000))
    return f"{len(served)} frozen clients fill the room for answers, and give way"


def relayed(binary: str) -> str:
    """The member's own node holds few of its jobs, so only the coordinator can end the shortage."""
    with Cluster(binary, "--workers", "1", "--memory", "400MiB", "--connection-memory", "32MiB") as cluster:
        cluster.create_group("mail", "mail")
        cluster.wait_for_group("mail", "the group runs", is_running=True)
        coordinator = cluster.node(cluster.group("mail")["node"])
        other = next(node for node in cluster.nodes if node is not coordinator)
        member = b"\x29" + bytes(range(1, 9))
        first = field(1, calls.text(1, "mail") + member + calls.number(8, 100))
        join = framings.grpc(BROKER + "Consume", first, ends=False)
        with connect_to(other.address, 60) as frozen:
            frozen.sendall(join.greeting)
            frozen.recv(1)
            frozen.sendall(join.request)
            cluster.push((b"x" * 1_000_000 + b"\n") * 45, "mail")
            expect(cluster, "unread_answers", "frozen or slow clients")
            cluster.wait_for("the coordinator takes a new client", lambda: post(coordinator.address, "/v1/push/light", b"x")[0] == 200)
            cluster.wait_for("the unread jobs are dropped", lambda: coordinator.metric("broky_connections_memory_bytes") < 16 << 20)
    return "a frozen member at another node gives way at its coordinator"


def sizes(binary: str) -> str:
    cluster = Cluster(binary, "--workers", "1", "--vbuckets", "16")
    small, large, _ = cluster.nodes
    for node in cluster.nodes:
        node.flags += ["--memory", "16MiB" if node is small else "128MiB"]
    with cluster:
        def store(number: int, size: int = 500_000, status: int = 200) -> bool:
            return post(large.address, f"/v1/push/v{number}?retain", bytes(size))[0] == status

        numbers = itertools.count()
        cluster.wait_for("the small node rejects a value", lambda: store(next(numbers), status=507))
        assert next(numbers) < 12, "the values exceed the room of the small node"
        expect(cluster, "values", "full: ", "n1")

        small.kill()
        for number in range(40):
            cluster.wait_for("the large nodes store a value", partial(store, number))
        small.start()
        cluster.wait_for("the status names the missing copies", lambda: "copies" in causes(cluster))
        for number in range(4, 40):
            cluster.wait_for("a value is removed", partial(store, number, 0))
        cluster.wait_until_may_stop(large)
    return "a small node limits the values, and takes only the copies that fit"


def main() -> None:
    side_by_side(parts_of((queues, clients, answers, relayed, sizes), new_parser(__doc__).parse_args().binary))
