"""Builds the programs of the loads, each when a row first needs it."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from argparse import Namespace
from functools import cached_property
from pathlib import Path

from checks.bench.matrix.loads import Bench, Load, Program
from checks.bench.matrix.servers import Side
from checks.bench.matrix.shell import BrokyShell, ValkeyShell
from checks.clients.languages import GO_VARIABLES, install_typescript
from checks.interop.programs import FILES
from checks.nodes import Processes
from checks.script import ROOT, need_package, need_tool

FOLDER = Path(__file__).parent


class Programs(Processes):
    def __init__(self, options: Namespace) -> None:
        super().__init__()
        self.options = options

    def build(self, program: str) -> list[str]:
        return [self.options.binary] if program in ("rust", "shell") else list(getattr(self, program))

    def start_load(self, program: str, side: Side, owner: Processes) -> Load:
        if program == "rust":
            return Bench(self.options.binary, side, owner)
        if program == "shell":
            return BrokyShell(self.options.binary, side, owner) if side.kind == "broky" else ValkeyShell(side, owner)
        return Program(self.build(program), side, owner)

    @cached_property
    def go(self) -> list[str]:
        need_package("grpcio-tools", "grpc_tools")
        sources = self.folder / "go/src"
        shutil.copytree(self.options.packages / "clients/go", sources / "broky")
        shutil.copytree(ROOT / FILES, sources / "feed")
        protoc = [sys.executable, "-m", "grpc_tools.protoc", "-I", ".", "--go_out=.", "--go-grpc_out=.", "pubsub.proto"]
        subprocess.run(protoc, cwd=sources / "feed", check=True)
        variables = {**os.environ, **GO_VARIABLES, "GO111MODULE": "off", "GOPATH": f"{sources.parent}:/usr/share/gocode"}
        for verb in (["build", "-ldflags=-s -w", "-o", "load"], ["vet"]):
            subprocess.run([need_tool("go", "golang-go"), *verb, *sorted(FOLDER.glob("go/*.go"))], cwd=sources, env=variables, check=True)
        return [str(sources / "load")]

    @cached_property
    def typescript(self) -> list[str]:
        return install_typescript(self.folder / "typescript", self.options.packages, FOLDER / "load.mjs")

    @cached_property
    def python(self) -> list[str]:
        for package, module in (("broky", "broky"), ("nats-py", "nats"), ("redis", "redis")):
            need_package(package, module)
        return [sys.executable, "-B", "-m", f"{__package__}.python.load"]
