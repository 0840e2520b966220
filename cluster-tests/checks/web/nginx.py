"""nginx with the configuration in packaging/, in front of the nodes of a check."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

from checks.nodes import ROOT, Cluster, get, need_tool

MAIN = """
daemon off;
master_process off;
pid {folder}/nginx.pid;
error_log {folder}/error.log warn;
events {{}}
http {{
    types {{ text/html html; }}
    access_log off;
    log_format resumed '$status $http_last_event_id';
    {temporary}
    {site}
    server {{ listen {allowed}; listen {foreign}; root {folder}/www; }}
}}
"""


def replace(text: str, pattern: str, new: str) -> str:
    text, count = re.subn(pattern, new, text)
    assert count == 1, f"packaging/nginx/broky.conf has {pattern} {count} times"
    return text


def temporary_paths(folder: Path) -> str:
    """The directives that keep nginx's temporary files in a folder. Only root may use the default ones."""
    return " ".join(f"{module}_temp_path {folder}/{module};" for module in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))


class Nginx:
    """Serves /v1/, /prices.html and /blank.html at `address`. Two other origins serve only the pages."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.folder = folder = cluster.folder / "nginx"
        self.address, self.allowed, self.foreign = (cluster.free_address() for _ in range(3))
        shutil.copytree(ROOT / "examples", folder / "www")
        (folder / "www/blank.html").write_text('<!doctype html><link rel="icon" href="data:,"><body>')
        site = (ROOT / "packaging/nginx/broky.conf").read_text()
        site = replace(site, r"(?: +server \S+( .*\n)){3}", "".join(rf"server {node}\1" for node in cluster.clients))
        site = replace(site, r"listen \S+;", f"listen {self.address};")
        site = replace(site, r"/var/www/broky", f"{folder}/www")
        site = replace(site, r"/var/log/nginx/(.*;)", rf"{folder}/\1 access_log {folder}/resumed.log resumed;")
        temporary = temporary_paths(folder)
        main = MAIN.format(folder=folder, temporary=temporary, site=site, allowed=self.allowed, foreign=self.foreign)
        (folder / "nginx.conf").write_text(main)

    def start(self) -> None:
        command = [need_tool("nginx"), "-e", "stderr", "-c", str(self.folder / "nginx.conf")]
        self.cluster.serve("nginx", command, lambda: get(self.address, "/blank.html"))

    def logs(self) -> str:
        return "".join(path.read_text(errors="replace") for path in self.folder.glob("*.log"))

    def resumed_ids(self) -> list[str]:
        """The Last-Event-ID of each finished request that had one, and got the status 200."""
        return re.findall(r"^200 (\S{2,})$", (self.folder / "resumed.log").read_text(), re.MULTILINE)
