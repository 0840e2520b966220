"""Repeats the running check in a guest of User-mode Linux, whose kernel has cgroups of version 2.

The guest is a process. It has one core and no network, and it sees this machine's files, but cannot change them.
"""

from __future__ import annotations

import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import suppress
from itertools import takewhile
from pathlib import Path

from checks.nodes import CHILDREN, MIB, PORT_LOCKS
from checks.script import ROOT, need_tool

# The guest's memory is a sparse file. Beside the cgroups, it holds the check and the sockets of its clients.
SPARE_BYTES = 2_048 * MIB
# This line separates the check's output from the kernel's.
MARK = "-- broky's check --"
# The guest's /tmp would hide a checkout or a program there. So only the lock of the ports gets a writable place in it.
INIT = """#!/bin/sh
export PATH={path} TMPDIR={folder}/out
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t cgroup2 cgroup2 /sys/fs/cgroup
mount -t hostfs -o "$TMPDIR" hostfs "$TMPDIR"
touch "$TMPDIR/ports"
mount --bind "$TMPDIR/ports" {locks}
echo +memory > /sys/fs/cgroup/cgroup.subtree_control
# The limit for all sockets follows the machine's memory. These pages are those of 16 GiB, so that the cgroups limit first.
echo 190000 250000 380000 > /proc/sys/net/ipv4/tcp_mem
echo 0 > /proc/sys/kernel/printk
ip link set lo up
ulimit -n 20000
cd {directory}
echo {mark}
{command}
echo $? > "$TMPDIR/code"
sync
echo {mark}
echo o > /proc/sysrq-trigger
sleep 60
"""


def repeat(cgroups_bytes: int) -> int:
    """Returns the check's exit code. The logs of a failed check stay in the folder that it names."""
    kernel = need_tool("linux.uml", "user-mode-linux")
    tools = Path(need_tool("ip", "iproute2")).parent
    folder = Path(tempfile.mkdtemp(prefix="broky-guest-"))
    (folder / "out").mkdir()
    words = {"path": f"{os.environ['PATH']}:{tools}", "folder": str(folder), "locks": PORT_LOCKS, "directory": os.getcwd(), "mark": MARK}
    command = shlex.join([sys.executable, str(ROOT / "scripts/check"), *sys.argv])
    init = folder / "init"
    init.write_text(INIT.format(command=command, **{name: shlex.quote(word) for name, word in words.items()}))
    init.chmod(0o700)
    flags = (f"mem={(cgroups_bytes + SPARE_BYTES) // MIB}M", "rootfstype=hostfs", "ro", f"init={init}", f"uml_dir={folder}",
             "con=null", "con0=null,fd:1", "quiet")
    guest = CHILDREN.start([kernel, *flags], env={"HOME": str(folder), "TMPDIR": str(folder)}, stdin=subprocess.DEVNULL,
                           stdout=subprocess.PIPE, stderr=subprocess.STDOUT, start_new_session=True)
    assert guest.stdout
    lines = (line.decode(errors="replace").rstrip() for line in guest.stdout)
    try:
        boot = list(takewhile(lambda line: not line.endswith(MARK), lines))
        for line in takewhile(lambda line: line != MARK, lines):
            print(line, flush=True)
    finally:
        # Each process of the guest is a process of this machine, in the group of its kernel.
        with suppress(ProcessLookupError):
            os.killpg(guest.pid, signal.SIGKILL)
        guest.wait()
    result = folder / "out/code"
    assert result.exists(), "the guest has ended before the check. It began with:\n" + "\n".join(boot[-30:])
    code = int(result.read_text())
    if not code:
        shutil.rmtree(folder)
    return code
