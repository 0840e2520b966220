"""The pytest plugin. pytest loads it through the package's entry point."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from ._blocking import Client, connect
from .testing import Chaos, Node

CREDENTIALS = ("BROKY_TLS_CA", "BROKY_TLS_CERT", "BROKY_TLS_KEY", "BROKY_TOKEN", "BROKY_TOKEN_FILE")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "broky_chaos(*flags): flags of `broky chaos` for the fixture broky_chaos")


@pytest.fixture
def broky_node(monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    """An empty broky node for one test. `BROKY_SERVER` names it, so `broky.connect()` and subprocesses reach it."""
    with Node("--workers", "1", "--memory", "128MiB") as node:
        _set_variables(monkeypatch, node.address, node.admin_address)
        yield node


@pytest.fixture
def broky_client(broky_node: Node) -> Iterator[Client]:
    """A blocking client of `broky_node`."""
    with connect(broky_node.address) as client:
        yield client


@pytest.fixture
def broky_chaos(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Chaos]:
    """A cluster whose nodes are killed, paused, cut off and restarted during one test. `BROKY_SERVER` names it."""
    marker = request.node.get_closest_marker("broky_chaos")
    with Chaos(*map(str, marker.args if marker else ())) as chaos:
        _set_variables(monkeypatch, ",".join(chaos.addresses), chaos.admin_address)
        yield chaos


def _set_variables(monkeypatch: pytest.MonkeyPatch, servers: str, admin: str) -> None:
    monkeypatch.setenv("BROKY_SERVER", servers)
    monkeypatch.setenv("BROKY_ADMIN", admin)
    for name in CREDENTIALS:
        monkeypatch.delenv(name, raising=False)
