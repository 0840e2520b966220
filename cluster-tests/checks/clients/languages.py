"""Installs the packages of clients/ outside the checkout, and makes their calls through the programs in drivers/."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import threading
import time
from collections import defaultdict
from itertools import count
from pathlib import Path
from typing import Any

from checks.nodes import Processes, wait_for
from checks.script import ROOT, need_tool

DRIVERS = ROOT / "cluster-tests/checks/clients/drivers"
GO_VARIABLES = {"GOCACHE": str(ROOT / "target/go"), "GOPROXY": "off", "GOTOOLCHAIN": "local", "CGO_ENABLED": "0"}


def attempt(folder: Path, program: str, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
    """Runs a tool of Node or Go."""
    path = need_tool(program, {"go": "golang-go", "gofmt": "golang-go", "tsc": "node-typescript", "node": "nodejs"}.get(program))
    # The tsc of conda-forge finds its files through this variable.
    variables = {**os.environ, **GO_VARIABLES, "CONDA_PREFIX": str(Path(path).parents[1])}
    return subprocess.run([path, *arguments], cwd=folder, env=variables, capture_output=True, text=True, check=False)


def run(folder: Path, program: str, *arguments: str | Path) -> str:
    """Runs a tool of Node or Go, which must succeed. Returns its stdout."""
    done = attempt(folder, program, *arguments)
    assert done.returncode == 0, f"{program} {' '.join(map(str, arguments))}: {done.stdout}{done.stderr}"
    return done.stdout


def install_package(project: Path, source: Path) -> None:
    """Packs the TypeScript package of a checkout or a release, and installs it in an empty folder."""
    offline = ("--offline", "--no-audit", "--no-fund", "--no-update-notifier", "--cache", str(project / "cache"))
    archive = run(project, "npm", "pack", *offline, source / "clients/typescript").split()[-1]
    (project / "package.json").write_text('{"type": "module"}')
    run(project, "npm", "install", *offline, f"./{archive}")


def drivers_of(source: Path) -> Path:
    """The drivers in this checkout, or in the source of a release."""
    return source / DRIVERS.relative_to(ROOT)


def install_typescript(folder: Path, source: Path = ROOT, driver: Path | None = None) -> list[str]:
    """Makes a project with the package of a checkout or a release. Returns the command of its driver."""
    folder.mkdir()
    install_package(folder, source)
    return [need_tool("node", "nodejs"), str(shutil.copy(driver or drivers_of(source) / "driver.mjs", folder))]


def install_go(folder: Path, source: Path = ROOT, driver: Path | None = None) -> list[str]:
    """Makes a module that uses the package of a checkout or a release. Returns the command of its driver."""
    folder.mkdir()
    shutil.copy(driver or drivers_of(source) / "driver.go", folder)
    run(folder, "go", "mod", "init", "driver")
    run(folder, "go", "mod", "edit", "-require=broky@v0.0.0", f"-replace=broky={source / 'clients/go'}")
    run(folder, "go", "build", "-ldflags=-s -w", ".")
    return [str(folder / "driver")]


class Call:
    """One call of a package, and its events so far."""

    def __init__(self, driver: Driver, what: str) -> None:
        self.driver = driver
        self.id = str(next(driver.ids))
        self.what = f"{driver.language}: {what}"
        self.events: defaultdict[str, list[Any]] = defaultdict(list)
        self.kinds: list[str] = []  # of all events, in their order
        self.times: dict[str, float] = {}  # of the first `ready`, and of each message
        self.ended = threading.Event()

    def fails(self) -> bool:
        """Waits for the end of the call."""
        assert self.ended.wait(120), f"{self.what} does not end; the driver's exit code is {self.driver.process.poll()}"
        return bool(self.events["failure"])

    def result(self) -> Any:
        assert not self.fails(), f"{self.what} fails with {self.events['failure'][0]}"
        return self.events["result"][0]

    def failure(self, code: str, reason: str, **fields: object) -> dict[str, Any]:
        """The call must fail with a typed error that has this code, this part of a reason, and these fields."""
        assert self.fails(), f"{self.what} succeeds"
        error = dict(self.events["failure"][0])
        assert {"code": code, **fields}.items() <= error.items() and reason in error["reason"], f"{self.what} fails with {error}"
        return error

    def expect(self, kind: str, number: int = 1) -> list[Any]:
        """Waits for so many events of a kind, and returns all of them."""
        wait_for(f"{self.what} has {number} of {kind!r}", lambda: len(self.events[kind]) >= number or self.ended.is_set(), 90)
        assert len(self.events[kind]) >= number, f"{self.what} has ended with {self.events['failure']}"
        return self.events[kind]

    def stop(self) -> Any:
        self.driver.start("stop", self.id, {}).result()
        return self.result()


class Driver:
    """A running program of drivers/. It makes many calls at the same time."""

    def __init__(self, owner: Processes, language: str, command: list[str], **variables: str) -> None:
        self.language = language
        self.ids = count()
        self.calls: dict[str, Call] = {}
        self.mutex = threading.Lock()
        self.process = owner.spawn(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=variables)
        threading.Thread(target=self.read, daemon=True).start()

    def read(self) -> None:
        for line in self.process.stdout or ():
            event = json.loads(line)
            call = self.calls[event["id"]]
            if event["kind"] in ("ready", "message"):
                call.times.setdefault(event["value"] if event["kind"] == "message" else "ready", time.monotonic())
            call.kinds.append(event["kind"])
            call.events[event["kind"]].append(event["value"])
            if event["kind"] in ("result", "failure"):
                call.ended.set()

    def start(self, name: str, key: str, client: dict[str, Any], **fields: object) -> Call:
        with self.mutex:
            call = Call(self, f"{name} {key}")
            self.calls[call.id] = call
            assert self.process.stdin
            self.process.stdin.write(json.dumps({"id": call.id, "call": name, "key": key, "client": client, **fields}).encode() + b"\n")
            self.process.stdin.flush()
        return call


class Client:
    """A client in a driver. Settings and options have the names of the package for TypeScript."""

    def __init__(self, driver: Driver, servers: list[str], **settings: object) -> None:
        self.driver = driver
        self.settings: dict[str, Any] = {"name": str(next(driver.ids)), "servers": servers, **settings}

    def __call__(self, name: str, key: str, payload: str | list[str] = "", /, **options: object) -> Call:
        """Starts a call. A payload has one character for each byte. Each language has its own keys and queues."""
        payloads = {"payloads" if isinstance(payload, list) else "payload": payload}
        return self.driver.start(name, self.own(key), self.settings, options=options, **payloads)

    def own(self, key: str) -> str:
        return f"{self.driver.language}.{key}"

    def subscribe(self, pattern: str, **options: str) -> Call:
        call = self("subscribe", pattern, "", **options)
        call.expect("ready")
        return call
