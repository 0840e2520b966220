"""The scenarios of scripts/check clients for the variables BROKY_TLS_* and BROKY_TOKEN*, and for connections with TLS."""

from __future__ import annotations

import hashlib
import shutil
import socket
import ssl
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from checks.clients.bad_links import Link
from checks.clients.languages import Client, Driver
from checks.nodes import Cluster, wait_for

HASH_LINE = f'token = "sha256:{hashlib.sha256(b"right").hexdigest()}"'
RIGHTS = 'push = ["*"]\nsubscribe = ["*"]\ngroups = ["*"]'
ACCESS = f'[users.app]\n{HASH_LINE}\n{RIGHTS}\n[users.shop]\ncertificate = "shop"\n{RIGHTS}\n'


def check(binary: str, commands: dict[str, list[str]]) -> str:
    cluster = Cluster(binary, size=1)
    cluster.use_access(ACCESS)
    cluster.use_tls("--client", "shop")
    subprocess.run([binary, "cert", "--dir", cluster.folder / "other", "n=127.0.0.1", "--client", "shop"],
                   check=True, capture_output=True)
    scenarios = (token_file, certificates, wrong_settings, foreign_variables, silent_connection, partial(silent_connection, has_url=True))
    with cluster, ThreadPoolExecutor(2 * len(scenarios)) as pool:
        for running in [pool.submit(it, Shell(cluster, *language)) for language in commands.items() for it in scenarios]:
            running.result()
    return "the variables of the commands work, errors name a wrong TLS setting, and a silent connection is replaced"


class Shell:
    """Starts programs of one language with the variables of a cluster."""

    def __init__(self, cluster: Cluster, language: str, command: list[str]) -> None:
        self.folder = cluster.folder
        self.address = cluster.clients[0]
        self.language = language
        self.driver = partial(Driver, cluster, language, command)
        self.ca = str(self.folder / "tls/ca.pem")

    def client(self, **changes: str) -> Client:
        variables = {"BROKY_SERVER": f" {self.address}, {self.address},", "BROKY_TLS_CA": self.ca, "BROKY_TOKEN": "right"}
        client = Client(self.driver(**(variables | changes)), [])
        del client.settings["servers"]
        return client

    def identity(self, folder: str) -> dict[str, str]:
        stem = self.folder / folder / "shop"
        return {"BROKY_TOKEN": "", "BROKY_TLS_CERT": f"{stem}.pem", "BROKY_TLS_KEY": f"{stem}.key"}


def token_file(shell: Shell) -> None:
    file = shell.folder / f"{shell.language}.token"
    client = shell.client(BROKY_TOKEN="", BROKY_TOKEN_FILE=str(file))
    assert file.name not in refusal(client, "BROKY_TOKEN_FILE cannot be read")
    file.write_text("wrong")
    client("push", "k").failure("UNAUTHENTICATED", "token")
    file.write_text(f"right\n{HASH_LINE}\n")
    subscriber = client.subscribe("file")
    file.unlink()
    client("enqueue", "jobs", "job", create=True).result()
    worker = client("work", "jobs")
    client("push", "file", "x").result()
    assert (subscriber.expect("message"), worker.expect("done")) == (["x"], ["job"])
    subscriber.stop()
    worker.stop()


def certificates(shell: Shell) -> None:
    ca = shutil.copy(shell.folder / "other/ca.pem", str(shell.folder / f"{shell.language}.pem"))
    client = shell.client(BROKY_TLS_CA=ca, **shell.identity("tls"))
    for name in ("push", "subscribe", "work"):
        client(name, "k").failure("UNREACHABLE", "untrusted certificate", cause="TLS", retry=False)
    shutil.copy(shell.ca, ca)
    client("push", "k").result()
    shell.client(BROKY_TLS_CA="system", SSL_CERT_FILE=shell.ca)("push", "k").result()
    shell.client(**shell.identity("other"))("push", "k").failure("UNREACHABLE", "BROKY_TLS_CERT", cause="TLS", retry=False)


def wrong_settings(shell: Shell) -> None:
    refusal(shell.client(BROKY_SERVER=f"HTTP://{shell.address}"), "with TLS")
    refusal(shell.client(BROKY_TLS_CA="", **shell.identity("tls")), "need each other")
    refusal(shell.client(BROKY_TLS_CA=__file__), "BROKY_TLS_CA has no certificate")
    without = shell.client(BROKY_TLS_CA="")
    refusal(without, "with TLS")
    Client(without.driver, [f"https://{shell.address}"])("push", "k").failure("UNREACHABLE", "untrusted", cause="TLS", retry=False)


def foreign_variables(shell: Shell) -> None:
    """No program runs without the identity that its variables name, whatever the form of its servers."""
    file = shell.folder / f"{shell.language}.foreign"
    file.write_text("foreign")
    missing = str(shell.folder / "missing")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(shell.folder / "other/n.pem", shell.folder / "other/n.key")
    ca = str(shell.folder / "other/ca.pem")
    secure = partial(shell.client, BROKY_SERVER=f"https://{Echo.start(context)}", SSL_CERT_FILE=ca, NODE_EXTRA_CA_CERTS=ca)
    address = Echo.start(None)
    plain = partial(shell.client, BROKY_SERVER=f"http://{address}")
    refusal(secure(), "got Bearer right")
    refusal(secure(BROKY_TOKEN_FILE=str(file)), "got Bearer right")
    refusal(secure(BROKY_TLS_CERT=missing, BROKY_TLS_KEY=missing), "BROKY_TLS_CERT cannot be read")
    refusal(secure(BROKY_TOKEN="", BROKY_TOKEN_FILE=missing), "BROKY_TOKEN_FILE cannot be read")
    refusal(plain(BROKY_TOKEN="", BROKY_TOKEN_FILE=str(file)), "has no TLS")
    refusal(plain(BROKY_SERVER=address, BROKY_TLS_CA="", BROKY_TOKEN="", BROKY_TOKEN_FILE=missing), "BROKY_TOKEN_FILE cannot be read")
    refusal(plain(BROKY_TLS_CA=missing), "BROKY_TLS_CA cannot be read")
    refusal(plain(BROKY_TLS_CA="", BROKY_TLS_CERT=missing), "need each other")
    refusal(plain(), "got Bearer right")


class Echo(BaseHTTPRequestHandler):
    """Refuses each request, and names its token."""

    @classmethod
    def start(cls, context: ssl.SSLContext | None) -> str:
        server = ThreadingHTTPServer(("127.0.0.1", 0), cls)
        if context:
            server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        return f"127.0.0.1:{server.server_port}"

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        text = f"got {self.headers['Authorization']}"
        self.wfile.write(f"HTTP/1.0 400 Bad Request\r\nContent-Type: text/plain\r\nContent-Length: {len(text)}\r\n\r\n{text}".encode())


def refusal(client: Client, words: str) -> str:
    call = client("push", "k")
    assert call.fails() and words in str(call.events["failure"]), f"{call.what}: {call.events}"
    return str(call.events["failure"])


class Forgetful(Link):
    """Drops the bytes of the connections in `silent`, as a NAT does that has forgotten them."""

    def __init__(self, direct: Client) -> None:
        self.known: list[socket.socket] = []
        self.silent: list[socket.socket] = []
        super().__init__(direct)

    def copy(self, source: socket.socket, target: socket.socket, request: bytearray, is_answer: bool) -> None:
        self.known.append(source)
        with suppress(OSError):
            while data := source.recv(8192):
                if source not in self.silent:
                    target.sendall(data)


def silent_connection(shell: Shell, has_url: bool = False) -> None:
    variables = {"BROKY_TLS_CA": "", "SSL_CERT_FILE": shell.ca, "NODE_EXTRA_CA_CERTS": shell.ca} if has_url else {}
    driver = shell.client(**variables).driver
    link = Forgetful(Client(driver, [shell.address]))
    client = Client(driver, [f"https://{link.client.settings['servers'][0]}"]) if has_url else link.client
    key = f"silent.{has_url}"
    subscriber = client.subscribe(key)
    client("push", key, "before").result()
    subscriber.expect("message")
    link.silent += link.known
    client("push", key, "after").result()
    wait_for(f"{subscriber.what} continues", lambda: "after" in subscriber.events["message"])
