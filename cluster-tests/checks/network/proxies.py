"""nginx and HAProxy with the manual's settings, on a host of the lab. Each function returns the address for each protocol."""

from __future__ import annotations

import re

from checks.network.lab import Lab
from checks.nodes import is_listening
from checks.script import ROOT, code_blocks, need_tool
from checks.web.nginx import temporary_paths

PAGE = "docs/deployment.md"
GRPC = "127.0.0.1:7500"


def start_nginx(lab: Lab, host: int) -> dict[str, str]:
    sites = code_blocks(PAGE, "nginx")[0] + (ROOT / "packaging/nginx/broky.conf").read_text()
    sites = re.sub(r"(?: +server [\d.:]+(.*\n)){3}", "".join(rf"server {node.address}\1" for node in lab.nodes.values()), sites)
    sites = sites.replace("/var/log/nginx", str(lab.folder))
    file = lab.folder / "nginx.conf"
    file.write_text(f"daemon off; master_process off; pid {file}.pid; error_log stderr; events {{ worker_connections 1000; }}\n"
                    f"http {{ access_log off; {temporary_paths(lab.folder)} {sites} }}")
    serve(lab, host, "nginx", "-e", "stderr", "-c", file)
    return {"grpc": GRPC, "http": "127.0.0.1:8080"}


def start_haproxy(lab: Lab, host: int) -> dict[str, str]:
    servers = "".join(f"    server {node.name} {node.address}\n" for node in lab.nodes.values())
    file = lab.folder / "haproxy.cfg"
    file.write_text("global\n    maxconn 400\n" + re.sub(r"(?m)(?:^ +server .*\n)+", servers, code_blocks(PAGE, "haproxy")[0]))
    serve(lab, host, "haproxy", "-db", "-f", file)
    return {"grpc": GRPC, "http": GRPC, "mqtt": GRPC}


def serve(lab: Lab, host: int, name: str, *arguments: object) -> None:
    def probe() -> bool:
        with lab.inside(host):
            return is_listening(GRPC)

    lab.serve(name, lab.on_host(host, need_tool(name), *arguments), probe)
