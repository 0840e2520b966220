"""Helpers of the tests. `BROKY_BINARY` names the broker; scripts/check python sets it."""

import os
import select
import signal
import subprocess
import sys
import textwrap
import time
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
EXAMPLES = ROOT / "python" / "examples"
SECONDS = 30
"""The deadline of every wait."""
IS_LONG = bool(os.environ.get("LONG_TESTS"))
long_only = pytest.mark.skipif(not IS_LONG, reason="needs LONG_TESTS=1")

pytest_plugins = ["pytester"]


def stop(node):
    node.process.send_signal(signal.SIGSTOP)
    # On a busy machine, the node's other threads keep answering until one of them has taken the signal.
    os.waitid(os.P_PID, node.process.pid, os.WSTOPPED)


def until(condition):
    """Waits until the condition is true, and returns its value."""
    deadline = time.monotonic() + SECONDS
    while not (value := condition()):
        assert time.monotonic() < deadline, "the condition did not become true"
        time.sleep(0.01)
    return value


class Script(subprocess.Popen):
    """A Python program in a process of its own."""

    def __init__(self, code):
        command = [sys.executable, "-u", "-c", "import asyncio, os, sys, time, broky\n" + textwrap.dedent(code)]
        super().__init__(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, bufsize=0)

    def expect(self, line):
        assert select.select([self.stdout], [], [], SECONDS)[0], f"no output, where {line!r} is expected"
        actual = self.stdout.readline().decode()
        assert actual == line + "\n", actual or self.finish()

    def proceed(self):
        """Answers the program's `input()`."""
        self.stdin.write(b"\n")

    def finish(self):
        """Returns the exit code, the remaining output and the errors."""
        output, errors = self.communicate(timeout=SECONDS)
        return self.returncode, output.decode(), errors.decode()


@pytest.fixture
def script():
    """Starts a `Script`, which ends with the test at the latest."""
    started = []
    yield lambda code: started.append(Script(code)) or started[-1]
    for process in started:
        with process:
            process.kill()


@pytest.fixture
def client(broky_client):
    return broky_client
