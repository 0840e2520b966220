"""Turns the URL and the options of Celery's settings into a client. The transport and the result backend share it."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, unquote

import broky

DEFAULT_PREFIX = "celery"
URL = re.compile(r"(?:[\w+]+://)?(?:(?P<user>[^/?]*)@)?(?P<servers>[^/?]*)/*(?P<prefix>[^?]*)(?:\?(?P<query>.*))?")
USER = re.compile(r"(?<=://)(?:(?!;\s*[\w+]+://).)*@")
"""The token of a URL, also one that lacks its percent-encoding."""
TEXT_OPTIONS = ("tls_ca", "tls_cert", "tls_key", "token_file", "zone")
"""The options of `broky.connect` that a URL can have."""
OPTIONS = (*TEXT_OPTIONS, "token", "connect_timeout")
SSL_NAMES = {"ca_certs": "tls_ca", "certfile": "tls_cert", "keyfile": "tls_key"}


class Settings(NamedTuple):
    servers: tuple[str, ...]
    prefix: str
    """The beginning of all keys and groups. It separates the applications on one cluster."""
    options: tuple[tuple[str, Any], ...]


_clients: dict[Settings, broky.Client] = {}


def parse(urls: str, options: Mapping[str, Any], ssl: Mapping[str, Any] | bool | None = None) -> Settings:
    """Reads `broky://:TOKEN@HOST:PORT,HOST:PORT/PREFIX?OPTION=VALUE`. Several URLs with `;` between them add their nodes."""
    servers: list[str] = []
    # Applications that share a Redis have only this option to keep them apart.
    prefix = re.sub(r"[^A-Za-z0-9_-]", "_", options.get("global_keyprefix") or DEFAULT_PREFIX)
    stated = _tls_options(ssl)
    for url in urls.split(";"):
        parts = URL.fullmatch(url.strip())
        if parts is None or "@" in parts["prefix"] or re.match(r":(?!\d+(,|$))", parts["servers"]):
            raise broky.ConfigError("the URL must look like broky://:TOKEN@HOST:PORT/PREFIX, with a percent-encoded token")
        servers += filter(None, parts["servers"].split(","))
        prefix = parts["prefix"].rstrip("/") or prefix
        if parts["user"]:
            stated["token"] = unquote(parts["user"].split(":", 1)[-1])
        for name, value in parse_qsl(parts["query"] or "", keep_blank_values=True):
            if name not in TEXT_OPTIONS:
                raise broky.ConfigError(f"the URL has the unknown option {name!r}: use {', '.join(TEXT_OPTIONS)}")
            stated[name] = value
    if not re.fullmatch(r"[A-Za-z0-9_-]{1,32}", prefix):
        raise broky.ConfigError(f"the path of the URL must have 1 to 32 letters, digits, _ or -, not {prefix!r}")
    # kombu keeps its own options in the same setting.
    stated.update({name: options[name] for name in OPTIONS if name in options})
    return Settings(tuple(servers), prefix, tuple(sorted(stated.items())))


def masked(urls: str, mask: str = "**") -> str:
    """The URLs without their tokens."""
    urls = re.sub(r"(?<=[?&]token=)[^&;]*", lambda _: mask, urls)
    return USER.sub(lambda _: f":{mask}@", urls)


def shared_client(settings: Settings) -> broky.Client:
    """The one client of this process with these settings. Celery has connections and backends for each thread."""
    if settings not in _clients:
        _clients.setdefault(settings, broky.connect(settings.servers or None, lazy=True, **dict(settings.options)))
    return _clients[settings]


def literal(key: str) -> str:
    """The pattern that matches only this key."""
    return re.sub(r"[*?\\]", r"\\\g<0>", key)


def _tls_options(ssl: Mapping[str, Any] | bool | None) -> dict[str, Any]:
    """Reads `broker_use_ssl`, with the names for RabbitMQ or those for Redis."""
    options: dict[str, Any] = {"tls_ca": "system"} if ssl else {}
    if isinstance(ssl, Mapping):
        for name, value in ssl.items():
            if value and (option := SSL_NAMES.get(name.removeprefix("ssl_"))):
                options[option] = value
    return options
