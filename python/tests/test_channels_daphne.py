"""A Channels application in two Daphne processes and a worker, with WebSocket clients, while nodes are killed."""

import asyncio
import contextlib
import json
import os
import socket
import sys
from collections import defaultdict
from pathlib import Path

from broky.testing import find_binary
from channels_support import age, eventually, in_loop
from websockets.asyncio.client import connect

from checks.nodes import FOUR_WORKERS, Cluster, Server, port_of

SITE = Path(__file__).with_name("channels_site.py")
USERS = 4
ROUNDS_PER_STEP = 6


class User:
    """In each round, a user writes a line to the room, whispers one to a user of the other server, and asks the worker."""

    def __init__(self, name, websocket, channel):
        self.name = name
        self.websocket = websocket
        self.channel = channel
        self.rounds = 0
        self.lines = defaultdict(list)
        """The received lines of each sender, as pairs of the round and the kind."""
        self.answers = []

    async def listen(self):
        async for text in self.websocket:
            sender, number, kind = json.loads(text)
            if kind == "task":
                self.answers.append(number)
            else:
                self.lines[sender].append((number, kind))

    async def talk(self, friend, stop):
        while not stop.is_set():
            for kind, target in (("room", {}), ("whisper", {"to": friend.channel}), ("task", {"to": "echo"})):
                await self.websocket.send(json.dumps({"line": [self.name, self.rounds, kind], **target}))
            self.rounds += 1
            # A few rounds stay in flight, and too few to fill a channel.
            await eventually(lambda: len(friend.lines[self.name]) >= 2 * (self.rounds - 3))
            await eventually(lambda: len(self.answers) >= self.rounds - 3)


def start_site(cluster):
    """Starts the servers and the worker, and returns the addresses of the servers."""
    path = os.pathsep.join(filter(None, [str(SITE.parent), os.environ.get("PYTHONPATH")]))
    variables = {**os.environ, "PYTHONPATH": path, "LAYER": json.dumps({"hosts": cluster.clients})}
    addresses = [cluster.free_address(), cluster.free_address()]
    for number, address in enumerate(addresses):
        command = [sys.executable, "-m", "daphne", "-b", "127.0.0.1", "-p", str(port_of(address)), "channels_site:application"]
        Server(cluster, f"daphne{number}", command, lambda address=address: is_listening(address)).start(env=variables)
    Server(cluster, "worker", [sys.executable, str(SITE), "runworker", "echo"], lambda: True).start(env=variables)
    cluster.wait_until_ready()
    return addresses


def is_listening(address):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port_of(address))) == 0


async def make_progress(users):
    goals = [user.rounds + ROUNDS_PER_STEP for user in users]
    await eventually(lambda: all(user.rounds >= goal for user, goal in zip(users, goals)))


@in_loop
async def test_application_loses_and_repeats_nothing_while_each_node_is_killed():
    with Cluster(find_binary(), *FOUR_WORKERS) as cluster:
        age(cluster.clients)
        addresses = start_site(cluster)
        async with contextlib.AsyncExitStack() as stack:
            users = []
            for name in range(USERS):
                websocket = await stack.enter_async_context(connect(f"ws://{addresses[name % 2]}/", proxy=None, open_timeout=60))
                users.append(User(name, websocket, json.loads(await websocket.recv())))
            friends = dict(zip(users, users[1:] + users[:1]))
            stop = asyncio.Event()
            listening = asyncio.gather(*(user.listen() for user in users))
            talking = asyncio.gather(*(user.talk(friends[user], stop) for user in users))

            for node in cluster.nodes:
                await asyncio.to_thread(cluster.wait_until_may_stop, node)
                await make_progress(users)
                node.kill()
                await make_progress(users)
                await asyncio.to_thread(cluster.start)
            await make_progress(users)
            stop.set()
            await talking

            for sender in users:
                for user in users:
                    kinds = ("room", "whisper") if user is friends[sender] else ("room",)
                    expected = [(number, kind) for number in range(sender.rounds) for kind in kinds]
                    await eventually(lambda lines=user.lines[sender.name], last=expected[-1]: last in lines)
                    assert user.lines[sender.name] == expected
                await eventually(lambda user=sender: len(user.answers) >= user.rounds)
                assert sender.answers == list(range(sender.rounds))
        await listening
        for server in cluster.servers[len(cluster.nodes):]:
            assert "lost" not in server.log_text() and "Traceback" not in server.log_text()
        print(f"{sum(len(lines) for user in users for lines in user.lines.values())} lines")
