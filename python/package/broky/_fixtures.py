"""The pytest plugin. pytest loads it through the package's entry point."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from ._blocking import Client, connect
from .testing import Node

CREDENTIALS = ("BROKY_TLS_CA", "BROKY_TLS_CERT", "BROKY_TLS_KEY", "BROKY_TOKEN", "BROKY_TOKEN_FILE")


@pytest.fixture
def broky_node(monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    """An empty broky node for one test. `BROKY_SERVER` names it, so `broky.connect()` and subprocesses reach it."""
    with Node("--workers", "1", "--memory", "128MiB") as node:
        monkeypatch.setenv("BROKY_SERVER", node.address)
        monkeypatch.setenv("BROKY_ADMIN", node.admin_address)
        for name in CREDENTIALS:
            monkeypatch.delenv(name, raising=False)
        yield node


@pytest.fixture
def broky_client(broky_node: Node) -> Iterator[Client]:
    """A blocking client of `broky_node`."""
    with connect(broky_node.address) as client:
        yield client
