"""Reads the arguments of `connect`, with the environment variables of the `broky` command as their defaults."""

from __future__ import annotations

import asyncio
import os
import socket
import sys
from collections.abc import Iterable
from typing import Any

from . import _native, _process
from ._errors import ConfigError
from ._options import ConnectOptions, File
from ._tokens import TokenFunction

DEFAULT_SERVER = "127.0.0.1:7400"


class Settings:
    """The arguments of `connect`. The child of a fork connects with them again, perhaps in another directory."""

    def __init__(
        self, servers: str | Iterable[str] | None, stated: ConnectOptions, loop: asyncio.AbstractEventLoop | None = None
    ) -> None:
        self._options: dict[str, Any] = dict(stated)
        if self._options.get("name") in (None, ""):
            self._options["name"] = _default_name()
        ca, certificate, key, token_file = (
            _absolute(_file(self._options.pop(name, None), name)) for name in ("tls_ca", "tls_cert", "tls_key", "token_file")
        )
        if (certificate is None) != (key is None) or (certificate is not None and ca is None):
            raise ConfigError("tls_cert and tls_key need each other, and tls_ca")
        identity = None if certificate is None or key is None else (certificate, key)
        given = self._options.pop("token", None)
        self._function = TokenFunction(given, loop) if callable(given) else None
        token = None if self._function else _token(given, token_file)
        tls = None if ca is None else (ca, identity)
        self._arguments = (_addresses(servers), tls, token, token_file if given is None else None)

    def connect(self, **changes: object) -> _native.Operation[_native.Client]:
        _process.start_threads()
        requests = _native.TokenRequests() if self._function else None
        connecting = _native.connect(*self._arguments, requests, {**self._options, **changes})
        if self._function and requests:
            self._function.serve(requests)
        return connecting


def _default_name() -> str:
    """The Rust client's default would name the interpreter."""
    script = os.path.basename(sys.argv[0]) if sys.argv else ""
    name = _variable("BROKY_CLIENT_NAME") or f"{script or 'python'}@{socket.gethostname()}"
    # A file name can have surrogates, which UTF-8 cannot encode.
    return name.encode(errors="replace").decode()


def _absolute(path: str | None) -> str | None:
    if path is None or path == "system" or os.path.isabs(path) or not os.path.exists(path):
        return path
    return os.path.join(os.getcwd(), path)


def _variable(name: str) -> str | None:
    """An empty variable counts as unset. Compose files create such variables."""
    return os.environ.get(name, "").strip() or None


def _addresses(servers: str | Iterable[str] | None) -> list[str]:
    if servers is None:
        servers = _variable("BROKY_SERVER") or DEFAULT_SERVER
    lists = list(servers) if isinstance(servers, Iterable) and not isinstance(servers, str) else [servers]
    if not all(isinstance(addresses, str) for addresses in lists):
        raise TypeError(f"servers must be 'host:port,host:port' or a list of str, not {servers!r}")
    return [address.strip() for addresses in lists for address in addresses.split(",") if address.strip()]


def _file(path: File | None, name: str) -> str | None:
    if path is None:
        return _variable(f"BROKY_{name.upper()}")
    if not isinstance(path, (str, os.PathLike)):
        raise TypeError(f"{name} must be a path, not {type(path).__name__}")
    return os.fspath(path)


def _token(token: str | None, file: str | None) -> str | None:
    """The token that does not come from a file. The native client reads the file, and follows its changes."""
    if token is not None:
        if not isinstance(token, str):
            raise TypeError(f"token must be str or a function, not {type(token).__name__}")
        return _token_in(token)
    return (_token_in(_variable("BROKY_TOKEN") or "") or None) if file is None else None


def _token_in(text: str) -> str:
    """`text` is the token alone, or the output of `broky token`: the token, and the line with its hash."""
    text = text.lstrip("\ufeff").strip()
    token, _, last_line = text.rpartition("\n")
    return token.strip() if token and last_line.startswith('token = "sha256:') else text
