"""The transport: one connection of kombu, and the loop that passes messages to its channels."""

from __future__ import annotations

import functools
import socket
import time
from typing import Any
from urllib.parse import unquote

from kombu.transport import virtual

import broky

from . import _settings, _worker
from ._broker import QUEUE_OPTIONS, Broker
from ._channel import Channel
from ._errors import translated, warn_once
from ._routing import EXCHANGE_TYPES

DELIVERIES_PER_TURN = 64
"""After so many messages, the event loop serves its timers and its pool."""
RETRY_OPTIONS = ("max_retries", "interval_start", "interval_step", "interval_max", "connect_retries_timeout", "errback", "callback")
"""kombu reads these options itself."""
KNOWN_OPTIONS = {*_settings.OPTIONS, *QUEUE_OPTIONS, *RETRY_OPTIONS, "global_keyprefix", "queue_order_strategy", "confirm_publish"}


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
        _worker.prepare(self.driver_type)
        client.info = functools.partial(_info, client)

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
            self.broker.call(self.broker.connect)
        if ignored := self.client.transport_options.keys() - KNOWN_OPTIONS:
            warn_once(f"broky ignores these transport options: {', '.join(sorted(ignored))}")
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
        # A channel without a message wakes the poller when it has one again.
        channels = list(self.channels)
        try:
            while channels and delivered < DELIVERIES_PER_TURN:
                served = {channel: request for channel in channels if (request := channel.deliver())}
                channels = list(served)
                delivered += len(served)
                # kombu counts the replies to a command by its calls of `drain_events`.
                if any(request.no_ack for request in served.values()):
                    break
        finally:
            if channels:
                self.poller.wake()
        return delivered > 0


def _info(connection: Any) -> dict[str, Any]:
    """Has the token only as `password`. `celery inspect stats` shows all other entries, and kombu pickles them all."""
    info: dict[str, Any] = type(connection).info(connection)
    options = dict(info["transport_options"])
    urls = [info["hostname"] or "", *info["alternates"]]
    users = _settings.USER.findall(";".join(urls))
    in_url = unquote(users[-1][:-1].split(":", 1)[-1]) if users else None
    hostname, *alternates = (_settings.USER.sub("", url) for url in urls)
    password = options.pop("token", None) or info["password"] or in_url
    info.update(hostname=hostname, alternates=alternates, userid=None, password=password, transport_options=options)
    return info
