"""nginx and HAProxy with the shipped files, on a host of the lab. Each function returns the address for each protocol."""

from __future__ import annotations

from checks.network.lab import Lab
from checks.nodes import is_listening
from checks.web.shipped import haproxy_command, nginx_command, nginx_site

GRPC = "127.0.0.1:7500"
HTTP = "127.0.0.1:8080"


def start_nginx(lab: Lab, host: int) -> dict[str, str]:
    serve(lab, host, "nginx", nginx_command(lab.folder, nginx_site(lab.folder, addresses_of(lab), HTTP, GRPC)))
    return {"grpc": GRPC, "http": HTTP}


def start_haproxy(lab: Lab, host: int) -> dict[str, str]:
    serve(lab, host, "haproxy", haproxy_command(lab.folder, addresses_of(lab), GRPC))
    return {"grpc": GRPC, "http": GRPC, "mqtt": GRPC}


def addresses_of(lab: Lab) -> list[str]:
    return [node.address for node in lab.nodes.values()]


def serve(lab: Lab, host: int, name: str, command: list[str]) -> None:
    def probe() -> bool:
        with lab.inside(host):
            return is_listening(GRPC)

    lab.serve(name, lab.on_host(host, *command), probe)
