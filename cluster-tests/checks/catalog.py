"""The name and the file of each check. A check is a module with a function `main`, or a bash script."""

from __future__ import annotations

import ast
import re
from pathlib import Path

FOLDER = Path(__file__).parent
CHECKS = {
    "clients": "clients/check.py",
    "month": "clients/month.py",
    "client-packages": "clients/packages.py",
    "gaps": "clients/gaps.py",
    "python": "clients/python.sh",
    "workers": "clients/workers.py",
    "accept": "cluster/accept.py",
    "cgroups": "cluster/cgroups.py",
    "connections": "cluster/connections.py",
    "crowd": "cluster/crowd.py",
    "subscribers": "cluster/subscribers.py",
    "floods": "cluster/floods.py",
    "jobs": "cluster/jobs.py",
    "memory": "cluster/memory.py",
    "queues": "cluster/queues.py",
    "retries": "cluster/retries.py",
    "shortages": "cluster/shortages.py",
    "starved": "cluster/starved.py",
    "stops": "cluster/stops.py",
    "threads": "cluster/threads.py",
    "interface": "compatibility/interface.py",
    "released-programs": "compatibility/released_programs.py",
    "refusal": "compatibility/refusal.py",
    "upgrade": "compatibility/upgrade.py",
    "upgrade-workers": "compatibility/upgrade_workers.py",
    "environments": "harness/environments.py",
    "fuzz": "harness/fuzz.sh",
    "planted-bugs": "harness/planted_bugs.py",
    "interop": "interop/check.py",
    "feeds": "interop/feeds.py",
    "kafka": "interop/kafka.py",
    "chart": "kubernetes/chart.py",
    "kubernetes": "kubernetes/check.py",
    "readme": "manual/readme.py",
    "recipes": "manual/recipes.py",
    "mqtt": "mqtt/check.py",
    "firewalls": "network/firewalls.py",
    "links": "network/links.py",
    "ports": "network/ports.py",
    "mistakes": "interop/mistakes.py",
    "service": "interop/service.py",
    "stubs": "interop/stubs.py",
    "waits": "network/waits.py",
    "networks": "network/networks.py",
    "alerts": "packaging/alerts.py",
    "compose": "packaging/compose.py",
    "from-git": "packaging/from_git.py",
    "package": "packaging/package.py",
    "platforms": "packaging/platforms.sh",
    "customers": "web/customers.py",
    "http": "web/gateway.py",
    "openapi": "web/openapi.py",
    "page": "web/page.py",
    "proxy": "web/proxy.py",
    "bench/channels": "bench/channels.py",
    "bench/check": "bench/check.py",
    "bench/compare": "bench/compare.py",
    "bench/counts": "bench/counts.py",
    "bench/failover": "bench/failover.py",
    "bench/groups": "bench/groups.py",
    "bench/jobs": "bench/jobs.py",
    "bench/kcat": "bench/kcat.py",
    "bench/logins": "bench/logins.py",
    "bench/matrix": "bench/matrix/main.py",
    "bench/moves": "bench/moves.py",
    "bench/mqtt": "bench/mqtt.py",
    "bench/plot": "bench/plot.py",
    "bench/python": "bench/python.py",
    "bench/reads": "bench/reads.py",
    "bench/scenes": "bench/scenes.py",
    "bench/streams": "bench/streams.py",
    "bench/subscribers": "bench/subscribers.py",
    "bench/table": "bench/table.py",
    "bench/tasks": "bench/tasks.py",
    "manual/build": "manual/build.py",
    "manual/pictures": "manual/pictures.py",
    "manual/reference": "manual/reference.py",
}


def describe(name: str) -> str:
    """The text at the top of a check's file. An import would need the check's packages."""
    file = FOLDER / CHECKS[name]
    if file.suffix == ".py":
        return ast.get_docstring(ast.parse(file.read_text())) or ""
    header = file.read_text().partition("\nset ")[0]
    return "\n".join(re.findall(r"^#(?: |$)(.*)", header, re.MULTILINE))


def listing() -> str:
    return "\n".join(f"  {name:18}{describe(name).splitlines()[0]}" for name in CHECKS)
