"""Builds and runs stock.go, the load with the stock Go clients. Needs Go, grpcio-tools, and Debian's gRPC and NATS client for Go."""

from __future__ import annotations

import json
import shutil
import subprocess
from functools import cache
from pathlib import Path

from checks.bench.brokers import Broker
from checks.interop.programs import FILES, build_go
from checks.script import ROOT, need_package


@cache
def program() -> str:
    need_package("grpcio-tools", "grpc_tools")
    folder = ROOT / "target/stock/src/feed"
    shutil.copytree(ROOT / FILES, folder, dirs_exist_ok=True)
    return build_go(folder, Path(__file__).with_suffix(".go"))[0]


def measure(broker: Broker, flags: str) -> dict[str, float]:
    command = [program(), "-kind", broker.kind.split("-")[0], "-servers", ",".join(broker.clients), *flags.split()]
    return dict(json.loads(subprocess.check_output(command, timeout=120)))
