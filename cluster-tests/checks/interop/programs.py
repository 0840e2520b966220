"""Builds the gRPC programs of the manual, as docs/grpc.md says. Each function returns the command for each verb of a language.

In a command, NAME stands for the group of a worker.
"""

from __future__ import annotations

import importlib
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

from checks.script import ROOT, code_blocks, import_from, need_tool

PAGE = "docs/grpc.md"
FILES = "proto/broky/pubsub/v1"

Commands = dict[str, list[str]]


def prepare_all(folder: Path) -> dict[str, Commands]:
    """The folder must be `src/feed` in another one."""
    shutil.copytree(ROOT / FILES, folder, dirs_exist_ok=True)
    return {"python": prepare_python(folder), "go": prepare_go(folder), "java": prepare_java(folder)}


def shell_block(word: str) -> str:
    """The page's only block for the shell that has this word."""
    (block,) = (block for block in code_blocks(PAGE, "sh") if word in block)
    return block


def save_programs(folder: Path, language: str, source: Path = ROOT) -> None:
    """The first line of each block names its file."""
    for block in code_blocks(str(source / PAGE), language):
        (folder / block.split()[1]).write_text(block)


def verbs_of(*program: str) -> Commands:
    return {"push": [*program, "push"], "sub": [*program, "sub"], "work": [*program, "work", "NAME"]}


def prepare_python(folder: Path, source: Path = ROOT) -> Commands:
    subprocess.run(shell_block("grpc_tools"), shell=True, cwd=folder, check=True)
    save_programs(folder, "python", source)
    return {"push": [sys.executable, "batches.py"], "sub": [sys.executable, "feed.py", "sub"],
            "work": [sys.executable, "worker.py", "NAME"]}


def import_stubs(folder: Path) -> tuple[Any, Any]:
    """The modules with the messages and with the service."""
    outputs = [f"--python_out={folder}", f"--grpc_python_out={folder}"]
    subprocess.run([sys.executable, "-m", "grpc_tools.protoc", "-I", ROOT / FILES, *outputs, "pubsub.proto"], check=True)
    for name in ("pubsub_pb2", "pubsub_pb2_grpc"):
        import_from(folder, name)
    return importlib.import_module("pubsub_pb2"), importlib.import_module("pubsub_pb2_grpc")


def build_go(folder: Path, file: Path) -> list[str]:
    shutil.copy(file, folder)
    protoc = [sys.executable, "-m", "grpc_tools.protoc", "-I", "."]
    subprocess.run([*protoc, "--go_out=.", "--go-grpc_out=.", "pubsub.proto"], cwd=folder, check=True)
    variables = {**os.environ, "GO111MODULE": "off", "GOPATH": f"{folder.parents[1]}:/usr/share/gocode",
                 "GOCACHE": str(ROOT / "target/go"), "CGO_ENABLED": "0"}
    for verb in ("build", "vet"):
        subprocess.run([need_tool("go"), verb, file.name], cwd=folder, env=variables, check=True)
    assert not subprocess.check_output(["gofmt", "-l", file.name], cwd=folder), f"{file.name} is not formatted"
    return [str(folder / file.stem)]


def prepare_go(folder: Path, source: Path = ROOT) -> Commands:
    # Debian's version of gRPC obeys a retry policy only with this variable.
    return verbs_of("env", "GRPC_GO_RETRY=on", *build_go(folder, source / "examples/grpc/feed.go"))


def prepare_java(folder: Path) -> Commands:
    need_tool("javac", "default-jdk-headless")
    save_programs(folder, "java")
    lint = "javac -Xlint:all,-path,-classfile -Werror Feed.java Nodes.java"
    script = f"{shell_block('javac')}{lint}\nprintenv CLASSPATH"
    classes = subprocess.check_output(["bash", "-ec", script], cwd=folder, text=True).strip()
    # Many of these programs share a small machine.
    return verbs_of("java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx128m", "-Xshare:auto", "-cp", classes, "Feed")
