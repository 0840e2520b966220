"""The files for nginx and HAProxy from packaging/, with the addresses of a check."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from checks.nodes import Cluster, is_listening
from checks.script import ROOT, need_tool

NGINX = "packaging/nginx/broky.conf"
HAPROXY = "packaging/haproxy/broky.cfg"


def replace(text: str, old: str, new: str) -> str:
    assert text.count(old) == 1, f"a proxy's file has {old} {text.count(old)} times"
    return text.replace(old, new)


def nginx_site(folder: Path, nodes: Sequence[str], http: str, grpc: str) -> str:
    def servers(three: re.Match[str]) -> str:
        return "".join(f"server {node}{three[1]}" for node in nodes)

    site = re.sub(r"(?: +server [\d.:]+(.*\n)){3}", servers, (ROOT / NGINX).read_text())
    site = replace(site, "listen 127.0.0.1:8080", f"listen {http}")
    site = replace(site, "listen 127.0.0.1:7500", f"listen {grpc}")
    site = replace(site, "/var/www/broky", f"{folder}/www")
    return replace(site, "/var/log/nginx", str(folder))


def nginx_command(folder: Path, sites: str) -> list[str]:
    """Only root may use the default folders for temporary files."""
    temporary = " ".join(f"{module}_temp_path {folder}/{module};" for module in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    file = folder / "nginx.conf"
    file.write_text(f"daemon off; master_process off; pid {folder}/nginx.pid; error_log {folder}/error.log warn;\n"
                    f"events {{ worker_connections 1000; }}\nhttp {{\naccess_log off; {temporary}\n{sites}\n}}\n")
    return [need_tool("nginx"), "-e", "stderr", "-c", str(file)]


def haproxy_command(folder: Path, nodes: Sequence[str], address: str) -> list[str]:
    servers = "".join(f"    server n{number} {node}\n" for number, node in enumerate(nodes, 1))
    site = re.sub(r"(?m)(?:^ +server .*\n)+", servers, (ROOT / HAPROXY).read_text())
    file = folder / "haproxy.cfg"
    file.write_text("global\n    maxconn 400\n" + replace(site, "bind 127.0.0.1:7500", f"bind {address}"))
    return [need_tool("haproxy"), "-db", "-f", str(file)]


def start_proxy(name: str, cluster: Cluster) -> dict[str, str]:
    """Starts `nginx` or `haproxy`. Returns its address for `grpc` and for `http`."""
    grpc = cluster.free_address()
    if name == "nginx":
        http = cluster.free_address()
        command = nginx_command(cluster.folder, nginx_site(cluster.folder, cluster.clients, http, grpc))
    else:
        http = grpc
        command = haproxy_command(cluster.folder, cluster.clients, grpc)
    cluster.serve(name, command, lambda: is_listening(grpc))
    return {"grpc": grpc, "http": http}
