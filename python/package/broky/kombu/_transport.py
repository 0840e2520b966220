"""The transport: one connection of kombu, and the loop that passes messages to its channels."""

from __future__ import annotations

import functools
import socket
import time
from typing import Any

from kombu.transport import virtual

import broky

from . import _settings, _tasks
from ._broker import Broker
from ._channel import Channel
from ._errors import translated
from ._routing import EXCHANGE_TYPES

DELIVERIES_PER_TURN = 64
"""After so many messages, the event loop serves its timers and its pool."""


class Transport(virtual.Transport):
    """Connects kombu to a cluster. The connections of a process share one client, which fails over by itself."""

    Channel = Channel
    can_parse_url = True
    default_port = 7400
    driver_type = "broky"
    driver_name = "broky"
    implements = virtual.Transport.implements.extend(asynchronous=True, exchange_type=frozenset(EXCHANGE_TYPES))

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        self._loop: Any = None
        _tasks.enable_worker_steps(self.driver_type)

    @functools.cached_property
    def broker(self) -> Broker:
        connection = self.client
        options = {"token": connection.password} if connection.password else {}
        options.update(connection.transport_options)
        return Broker(_settings.parse(self._urls(), options, connection.ssl), options)

    @functools.cached_property
    def poller(self) -> broky.Poller:
        return broky.Poller()

    def establish_connection(self) -> Any:
        with translated():
            self.broker.client.topology()
        return super().establish_connection()

    def close_connection(self, connection: Any) -> None:
        self.unregister_from_event_loop(connection, self._loop)
        super().close_connection(connection)

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        self._loop = loop
        loop.add_reader(self.poller.fileno(), self._on_readable)

    def unregister_from_event_loop(self, connection: Any, loop: Any) -> None:
        if self._loop is not None:
            self._loop.remove(self.poller.fileno())
            self._loop = None

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        deadline = None if timeout is None else time.monotonic() + timeout
        while not self._deliver_arrived():
            if not self.poller.wait(None if deadline is None else deadline - time.monotonic()):
                raise socket.timeout()

    def driver_version(self) -> str:
        return broky.__version__

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        return self._urls() if include_password else _settings.masked(self._urls(), mask)

    def _urls(self) -> str:
        """kombu tries alternative URLs in turn. Here they are the nodes of one cluster."""
        connection = self.client
        urls = ";".join(connection.alt) or connection.hostname or ""
        if "://" in urls:
            return urls
        port = f":{connection.port}" if connection.port else ""
        return f"broky://{urls}{port}/{(connection.virtual_host or '').strip('/')}"

    def _on_readable(self) -> None:
        self.poller.wait(0)
        self._deliver_arrived()

    def _deliver_arrived(self) -> bool:
        """Returns whether a consumer got a message."""
        delivered = 0
        is_exhausted = False
        try:
            while delivered < DELIVERIES_PER_TURN:
                served = [request for channel in list(self.channels) if (request := channel.deliver())]
                is_exhausted = not served
                delivered += len(served)
                # kombu counts the replies to a command by its calls of `drain_events`.
                if is_exhausted or any(request.no_ack for request in served):
                    break
        finally:
            if not is_exhausted:
                self.poller.wake()
        return delivered > 0
