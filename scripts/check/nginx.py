"""nginx with the configuration in packaging/, in front of the nodes of a check."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING

from nodes import get, wait_for

if TYPE_CHECKING:
    from typing import Self

ROOT = Path(__file__).resolve().parents[2]
# Debian keeps it outside a user's PATH.
NGINX = shutil.which("nginx") or shutil.which("/usr/sbin/nginx")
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


class Nginx:
    """Serves /v1/, /prices.html and /blank.html at `address`. Two other origins serve only the pages."""

    def __init__(self, folder: Path, port: int, nodes: list[str]) -> None:
        self.folder = folder
        self.address, self.allowed, self.foreign = (f"127.0.0.1:{port + n}" for n in range(3))
        shutil.copytree(ROOT / "examples", folder / "www")
        (folder / "www/blank.html").write_text('<!doctype html><link rel="icon" href="data:,"><body>')
        site = (ROOT / "packaging/nginx/broky.conf").read_text()
        site = replace(site, r"(?: +server \S+( .*\n)){3}", "".join(rf"server {node}\1" for node in nodes))
        site = replace(site, r"listen \S+;", f"listen {self.address};")
        site = replace(site, r"/var/www/broky", f"{folder}/www")
        site = replace(site, r"/var/log/nginx/(.*;)", rf"{folder}/\1 access_log {folder}/resumed.log resumed;")
        modules = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        temporary = " ".join(f"{module}_temp_path {folder}/{module};" for module in modules)
        main = MAIN.format(folder=folder, temporary=temporary, site=site, allowed=self.allowed, foreign=self.foreign)
        (folder / "nginx.conf").write_text(main)

    def __enter__(self) -> Self:
        assert NGINX
        self.process = subprocess.Popen([NGINX, "-e", "stderr", "-c", str(self.folder / "nginx.conf")])
        try:
            wait_for("nginx answers", lambda: self.process.poll() is not None or get(self.address, "/blank.html"))
            assert self.process.poll() is None, f"nginx did not start: {self.logs()}"
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()

    def logs(self) -> str:
        return "".join(path.read_text(errors="replace") for path in self.folder.glob("*.log"))

    def resumed_ids(self) -> list[str]:
        """The Last-Event-ID of each finished request that had one, and got the status 200."""
        return re.findall(r"^200 (\S{2,})$", (self.folder / "resumed.log").read_text(), re.MULTILINE)
