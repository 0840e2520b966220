"""nginx with the configuration in packaging/, in front of the nodes of a check."""

from __future__ import annotations

import re
import shutil

from checks.nodes import Cluster, get
from checks.script import ROOT
from checks.web.shipped import nginx_command, nginx_site, replace

SITES = """
types {{ text/html html; }}
log_format resumed '$status $http_last_event_id';
{site}
server {{ listen {allowed}; listen {foreign}; root {folder}/www; }}
"""


class Nginx:
    """Serves /v1/, /prices.html and /blank.html at `address`. Two other origins serve only the pages."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.folder = folder = cluster.folder / "nginx"
        self.address, self.allowed, self.foreign = (cluster.free_address() for _ in range(3))
        shutil.copytree(ROOT / "examples", folder / "www")
        (folder / "www/blank.html").write_text('<!doctype html><link rel="icon" href="data:,"><body>')
        site = nginx_site(folder, cluster.clients, self.address, cluster.free_address())
        site = replace(site, "broky.log broky;", f"broky.log broky; access_log {folder}/resumed.log resumed;")
        self.command = nginx_command(folder, SITES.format(folder=folder, site=site, allowed=self.allowed, foreign=self.foreign))

    def start(self) -> None:
        self.cluster.serve("nginx", self.command, lambda: get(self.address, "/blank.html"))

    def logs(self) -> str:
        return "".join(path.read_text(errors="replace") for path in self.folder.glob("*.log"))

    def resumed_ids(self) -> list[str]:
        """The Last-Event-ID of each finished request that had one, and got the status 200."""
        return re.findall(r"^200 (\S{2,})$", (self.folder / "resumed.log").read_text(), re.MULTILINE)
