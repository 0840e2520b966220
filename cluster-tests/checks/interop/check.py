"""Uses a node with programs that share no code with broky.

    scripts/check interop [--binary target/release/broky]

A Python client that is generated from proto/ uses a node, and a secure cluster. The Python client of docs/tools/lbroker.md uses
`broky lbroker`. Then promtool checks the metrics. Needs Debian's package prometheus, and the Python packages in `PACKAGES`.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

from checks.nodes import ROOT, Cluster, need_package, need_tool, new_parser, port_of, side_by_side

PACKAGES = {"grpcio-tools": "grpc_tools", "grpcio-reflection": "grpc_reflection", "grpcio-health-checking": "grpc_health",
            "msgpack": "msgpack"}


def main() -> None:
    binary = new_parser(__doc__).parse_args().binary
    for package, module in PACKAGES.items():
        need_package(package, module)
    promtool = need_tool("promtool", "prometheus")
    with tempfile.TemporaryDirectory() as folder:
        stubs = Path(folder)
        outputs = [f"--python_out={stubs}", f"--grpc_python_out={stubs}"]
        python(stubs, "-m", "grpc_tools.protoc", "-I", ROOT / "proto", *outputs, "broky/v1/broky.proto")
        # Without this file, an installed package `broky` would hide the generated one.
        (stubs / "broky/__init__.py").touch()
        has_passed = side_by_side({
            "node": partial(check_node, binary, stubs, promtool),
            "secure": partial(python, stubs, "-m", "checks.interop.secure", binary),
        })
    sys.exit(0 if has_passed else 1)


def python(stubs: Path, *arguments: str | Path) -> str:
    """Runs Python with the generated modules, and returns its output."""
    variables = {**os.environ, "PYTHONPATH": f"{stubs}:{ROOT / 'cluster-tests'}"}
    done = subprocess.run([sys.executable, "-B", *arguments], env=variables, stdout=subprocess.PIPE, text=True, check=False)
    assert done.returncode == 0, f"Python ended with exit code {done.returncode}"
    return done.stdout.strip()


def check_node(binary: str, stubs: Path, promtool: str) -> str:
    with Cluster(binary, size=1) as cluster:
        outcome = python(stubs, "-m", "checks.interop.generated_client", cluster.clients[0])
        check_lbroker(cluster, stubs)
        metrics = cluster.nodes[0].page("/metrics")
        subprocess.run([promtool, "check", "metrics"], input=metrics, text=True, check=True)
    return f"{outcome}; the Python client of lbroker works; promtool accepts the metrics"


def check_lbroker(cluster: Cluster, stubs: Path) -> None:
    """Runs the client of the manual. Only its port is replaced."""
    port, log = str(port_of(cluster.free_address())), cluster.folder / "lbroker.log"
    command = [cluster.binary, "lbroker", "server", "-p", port, "--server", cluster.clients[0]]
    cluster.serve("lbroker", command, lambda: "can connect" in log.read_text())
    code, = re.findall(r"^```python\n(.*?)^```$", (ROOT / "docs/tools/lbroker.md").read_text(), re.MULTILINE | re.DOTALL)
    assert "36912" in code, "the client in docs/tools/lbroker.md has another port"
    output = python(stubs, "-c", code.replace("36912", port))
    assert output == "weather/oslo {'celsius': -3.5}\nweather/rome None", f"the client of lbroker printed {output!r}"
