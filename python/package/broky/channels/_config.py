"""Checks the `CONFIG` of a layer, so that a mistake stops the program at its start."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Union

from channels.exceptions import InvalidChannelLayerError

import broky

Host = Union[str, tuple[str, int]]

TTL_SECONDS_MAX = 49 * 86_400
"""The longest time to live of a message."""
PREFIX = re.compile(r"[A-Za-z0-9_.-]{1,64}")
"""A prefix is a part of each queue's name, which allows only these characters."""


@dataclass(frozen=True)
class Config:
    """The settings of a layer. Times are seconds."""

    servers: list[str] | None
    options: Mapping[str, Any]
    """The keyword arguments of `broky.connect`."""
    prefix: str
    expiry: float
    group_expiry: float
    timeout: float
    capacity_of: Callable[[str], int]

    def __post_init__(self) -> None:
        if not isinstance(self.prefix, str) or not PREFIX.fullmatch(self.prefix):
            raise invalid(f"prefix must have 1 to 64 letters, digits, '.', '_' or '-', not {self.prefix!r}")
        _check_seconds("expiry", self.expiry, TTL_SECONDS_MAX)
        _check_seconds("group_expiry", self.group_expiry, float("inf"))
        _check_seconds("timeout", self.timeout, TTL_SECONDS_MAX)
        if "lazy" in self.options:
            raise invalid("unexpected keyword argument 'lazy': the layer always connects at its first use")
        try:
            # A lazy client checks its addresses, options and files, and opens no connection.
            broky.connect(self.servers, lazy=True, **self.options).close()
        except (TypeError, ValueError) as error:
            raise invalid(str(error)) from error


def invalid(reason: str) -> Exception:
    """The error that Channels raises for other mistakes in `CHANNEL_LAYERS`."""
    error: Exception = InvalidChannelLayerError(f"CONFIG of BrokyChannelLayer: {reason}")
    return error


def servers_of(hosts: str | Iterable[Host] | None) -> list[str] | None:
    """The addresses for `broky.connect`. `None` selects its default."""
    if hosts is None:
        return None
    if isinstance(hosts, (str, Mapping)) or not isinstance(hosts, Iterable):
        return [_address(hosts)]
    return [_address(host) for host in hosts]


def check_capacities(capacity: object, channel_capacity: object) -> None:
    if not isinstance(channel_capacity, Mapping):
        raise invalid(f"channel_capacity must be a dict, not {type(channel_capacity).__name__}")
    for pattern in channel_capacity:
        if not isinstance(pattern, (str, re.Pattern)):
            raise invalid(f"a key of channel_capacity must be a glob or a compiled expression, not {pattern!r}")
    for value in (capacity, *channel_capacity.values()):
        if not isinstance(value, int) or isinstance(value, bool) or value < 1:
            raise invalid(f"a capacity must be an int of at least 1, not {value!r}")


def _address(host: object) -> str:
    if isinstance(host, str) and "://" not in host:
        return host
    if isinstance(host, (tuple, list)) and len(host) == 2:
        return f"{host[0]}:{host[1]}"
    # The error omits the value, because the URL of a Redis server can contain a password.
    raise invalid("hosts must list the nodes of broky as 'host:port' or (host, port), not as URLs or dicts")


def _check_seconds(name: str, value: object, most: float) -> None:
    if not isinstance(value, (int, float)) or isinstance(value, bool) or not 0 < value <= most:
        raise invalid(f"{name} must be a number of seconds above 0 and up to {most}, not {value!r}")
