"""The fenced blocks of a Markdown page, and a terminal to paste them into."""

from __future__ import annotations

import os
import re
import signal
import socket
import subprocess
import termios
import threading
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

END_SECONDS = 20


class BlockError(Exception):
    """A block does not do what the page says."""


@dataclass
class Block:
    """A fenced block."""

    language: str
    line: int
    text: str
    introduction: str  # the paragraph before the block, on one line


def blocks_of(page: str) -> list[Block]:
    """The fenced blocks of a page, in order. Fails for a fence that it would skip."""
    blocks = []
    end = 0
    for found in re.finditer(r"^```([^\n]*)\n(.*?)^```$", page, re.MULTILINE | re.DOTALL):
        paragraph = page[end:found.start()].strip().rpartition("\n\n")[2]
        blocks.append(Block(found[1], page.count("\n", 0, found.start()) + 1, found[2], " ".join(paragraph.split())))
        end = found.end()
    if len(re.findall(r"^[ >]*(?:```|~~~)", page, re.MULTILINE)) != 2 * len(blocks):
        raise BlockError("each block must begin and end with three backticks at the start of a line")
    return blocks


def check_output(expected: str, output: str) -> None:
    """Fails unless the lines of a `text` block appear in this order. `...` is any text."""
    lines = iter(output.splitlines())
    for wanted in expected.splitlines():
        pattern = re.compile(".*".join(re.escape(part) for part in wanted.split("...")))
        if not any(pattern.fullmatch(line) for line in lines):
            raise BlockError(f"{wanted!r} does not appear, or not in its place, in:\n{output}")


def taken_ports(ports: Iterable[int]) -> list[int]:
    """Those loopback ports on which some process listens."""
    taken = []
    for port in ports:
        try:
            socket.create_server(("127.0.0.1", port)).close()
        except OSError:
            taken.append(port)
    return taken


class Shell:
    """An interactive bash on a terminal of its own. After a failed command, it prints `failed with`.

    Its nodes keep their data below `folder`.
    """

    def __init__(self, folder: Path, variables: Mapping[str, str], block_seconds: float) -> None:
        self.block_seconds = block_seconds
        environment = {name: value for name, value in os.environ.items() if not name.startswith("BROKY_")}
        # With it, Python writes a line in parts, and the output of another program can get between them.
        environment.pop("PYTHONUNBUFFERED", None)
        environment["XDG_STATE_HOME"] = str(folder / "state")
        self.terminal, its_side = os.openpty()
        settings = termios.tcgetattr(its_side)
        settings[3] &= ~termios.ECHO
        termios.tcsetattr(its_side, termios.TCSANOW, settings)
        self.bash = subprocess.Popen(["setsid", "--ctty", "bash", "--noprofile", "--norc", "--noediting", "-i"], cwd=folder,
                                     env={**environment, "TERM": "dumb", **variables}, stdin=its_side, stdout=its_side, stderr=its_side)
        os.close(its_side)
        self.output = ""
        self.changed = threading.Condition()
        threading.Thread(target=self.listen, daemon=True).start()
        self.run("PS1= PS2=; trap 'echo \"failed with $?: $BASH_COMMAND\"' ERR\n")

    def listen(self) -> None:
        """Collects the output of the terminal."""
        with suppress(OSError):
            while read := os.read(self.terminal, 1 << 16):
                with self.changed:
                    self.output += read.decode(errors="replace").replace("\r", "")
                    self.changed.notify_all()

    def run(self, text: str) -> str:
        """Pastes some lines, and returns their output."""
        start = len(self.output)
        # The terminal may show the line itself, which does not hold the mark as one word.
        os.write(self.terminal, f"{text}echo end-of-'block'\n".encode())
        with self.changed:
            if not self.changed.wait_for(lambda: "end-of-block\n" in self.output[start:], self.block_seconds):
                raise BlockError(f"not done within {self.block_seconds} s; it has printed:\n{self.output[start:]}")
            self.output = self.output.replace("end-of-block\n", "")
            return self.output[start:]

    def folder(self) -> Path:
        """The current folder."""
        return Path(f"/proc/{self.bash.pid}/cwd").resolve()

    def processes(self) -> list[int]:
        """The processes that were started from this shell and have not ended."""
        found = []
        for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
            with suppress(OSError):
                fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
                if int(fields[3]) == self.bash.pid and fields[0] != "Z" and pid != self.bash.pid:
                    found.append(pid)
        return found

    def end(self) -> None:
        """Ends the shell and every process that was started from it."""
        self.bash.kill()
        deadline = time.monotonic() + END_SECONDS
        while (left := self.processes()) and time.monotonic() < deadline:
            for pid in left:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            time.sleep(0.05)
        self.bash.wait()  # until now, no other session could get its id
