"""Pages in Firefox and Chromium follow their own orders with /v1/broky.js and tokens from PyJWT, with and without nginx.

The pages open while the first node waits for its cluster. Their tokens expire every two seconds. Each of five nodes is
killed in turn, and at last all together. Fails when a page misses or repeats a message, reads a foreign order, or gives up.
"""

from __future__ import annotations

import json
import secrets
import sys
import threading
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.client import HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import jwt

from checks.nodes import FOUR_WORKERS, Cluster, new_parser, port_of, post, run_part, wait_for
from checks.web.browser import Browser, open_in_firefox
from checks.web.nginx import Nginx

ACCESS = """
[anonymous]
push = ["order.*"]
subscribe = ["news"]

[signed.customers]
secret_file = "secret"
audience = "shop"
subscribe = ["order.{sub}.*"]
"""
SECRET = secrets.token_hex(32)
ALLOWANCE_SECONDS = 5
KEYS = 7  # of each order
BROWSERS = ("firefox", "chromium")
CUSTOMERS = [f"{browser}-{way}" for browser in BROWSERS for way in ("direct", "nginx")]
PAGE = """<!doctype html><script type="module">
const { customer, backend, servers } = SETTINGS;
const events = [];
const note = (name) => (value) => events.push([name, value ?? null]);
addEventListener("error", (event) => note("error")(event.message));
const { subscribe } = await import(`${servers[0]}/v1/broky.js`);
const token = async () => (await fetch(`${backend}/${customer}`)).text();
const onMessage = note("message");
subscribe(`order.${customer}.*`, { servers, token, onMessage, onGap: note("gap"), onState: note("state") });
for (const pattern of ["order.*", "order.other.*"]) {
  subscribe(pattern, { servers, token, onMessage, onError: (error) => note("refused")(error.code) });
}
const plain = new EventSource(`${servers[0]}/v1/subscribe?pattern=news`);
plain.addEventListener("end", () => note("plain end")());
plain.addEventListener("ready", () => note("plain ready")(plain.close()));
for (;;) {
  await fetch(`${backend}/${customer}`, { method: "POST", body: JSON.stringify(events.splice(0)) });
  await new Promise((resolve) => setTimeout(resolve, 300));
}
</script>"""
seen: dict[str, dict[str, list[Any]]] = {customer: defaultdict(list) for customer in CUSTOMERS}


class Backend(BaseHTTPRequestHandler):
    """Gives each page its tokens, and takes its reports."""

    def do_GET(self) -> None:
        token = jwt.encode({"sub": self.path[1:], "aud": "shop", "exp": time.time() + 2 - ALLOWANCE_SECONDS}, SECRET)
        seen[self.path[1:]]["token"].append(token)
        self.answer(token)

    def do_POST(self) -> None:
        for name, value in json.loads(self.rfile.read(int(self.headers["content-length"]))):
            seen[self.path[1:]][name].append(value)
        self.answer("")

    def answer(self, text: str) -> None:
        self.wfile.write(f"HTTP/1.0 200 OK\r\naccess-control-allow-origin: *\r\ncache-control: no-store\r\n\r\n{text}".encode())


def open_pages(cluster: Cluster, nginx: Nginx) -> Browser:
    backend = cluster.free_address()
    threading.Thread(target=ThreadingHTTPServer(("127.0.0.1", port_of(backend)), Backend).serve_forever, daemon=True).start()
    for browser in BROWSERS:
        frames = ""
        for way, origin, servers in (("direct", nginx.allowed, cluster.clients), ("nginx", nginx.address, [nginx.address])):
            settings = {"customer": f"{browser}-{way}", "backend": f"http://{backend}", "servers": [f"http://{it}" for it in servers]}
            (nginx.folder / f"www/{browser}-{way}.html").write_text(PAGE.replace("SETTINGS", json.dumps(settings)))
            frames += f'<iframe src="http://{origin}/{browser}-{way}.html"></iframe>'
        (nginx.folder / f"www/{browser}.html").write_text(frames)
    open_in_firefox(cluster, f"http://{nginx.allowed}/firefox.html")
    chromium = Browser(cluster)
    chromium.call("Network.disable")
    chromium.call("Log.disable")
    chromium.call("Page.navigate", url=f"http://{nginx.allowed}/chromium.html")
    return chromium


def expect(name: str, count: int) -> None:
    for customer, events in seen.items():
        wait_for(f"{customer} has {count} of {name!r}", lambda got=events[name]: len(got) >= count, 90)  # type: ignore[misc]


def push(nginx: Nginx, number: int) -> None:
    """Pushes one message for each customer, once."""
    messages = [{"key": f"order.{customer}.{number % KEYS}", "payload": str(number)} for customer in (*CUSTOMERS, "other")]

    def is_committed() -> bool:
        with suppress(OSError, HTTPException, ValueError):
            status, answer = post(nginx.address, f"/v1/push?producer=7&sequence={1 + number * len(messages)}", messages)
            assert status in (200, 503, 504), answer
            return status == 200
        return False

    wait_for("the push is committed", is_committed)


def kill_under_load(cluster: Cluster, nginx: Nginx) -> int:
    """Returns the number of messages for each customer."""
    def kill_in_turn() -> None:
        for node in cluster.nodes:
            cluster.replace(node, kill=True)
            expect("token", min(len(events["token"]) for events in seen.values()) + 1)

    pushed = 0
    with ThreadPoolExecutor() as pool:
        killing = pool.submit(kill_in_turn)
        while not killing.done():
            push(nginx, pushed)
            pushed += 1
            time.sleep(0.01)
    killing.result()
    return pushed


def check(binary: str) -> str:
    cluster = Cluster(binary, *FOUR_WORKERS, size=5)
    (cluster.folder / "secret").write_text(SECRET)
    cluster.use_access(ACCESS)
    nginx = Nginx(cluster)
    cluster.add_flags("--allow-origin", f"http://{nginx.allowed}")
    cluster.nodes[0].start()
    nginx.start()
    _chromium = open_pages(cluster, nginx)
    expect("plain end", 2)
    with cluster:
        expect("plain ready", 1)
        expect("refused", 2)
        expect("state", 2)
        pushed = kill_under_load(cluster, nginx)
        expect("message", pushed)
        assert not any(events["gap"] for events in seen.values()), [events["gap"] for events in seen.values()]
        for node in cluster.nodes:
            node.kill()
        cluster.start()
        push(nginx, pushed)
        expect("message", pushed + 1)
        logs = nginx.logs() + "".join(node.log_text() for node in cluster.nodes)
        for customer, events in seen.items():
            got = sorted(((it["key"], int(it["payload"])) for it in events["message"]), key=lambda it: it[0])
            assert got == sorted((f"order.{customer}.{n % KEYS}", n) for n in range(pushed + 1)), Counter(got).most_common(3)
            assert (events["refused"], events["error"]) == (["DENIED"] * 2, []), (events["refused"], events["error"])
            assert [gap["reason"] for gap in events["gap"]] == ["NEW_CLUSTER"], events["gap"]
            assert not any(token.rpartition(".")[2] in logs for token in events["token"]), "a log has a token"
    return f"each page has its {pushed + 1} messages once and in order, with {[len(it['token']) for it in seen.values()]} tokens"


def main() -> None:
    arguments = new_parser(__doc__).parse_args()
    sys.exit(0 if run_part("customers", lambda: check(arguments.binary)) else 1)
