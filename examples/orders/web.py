"""Serves the page, accepts orders, and signs tokens. Pages get their updates from the nodes, not from this server.

run.py starts it as `web.py PORT`, in a folder with the files customers.secret and public/.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import json
import re
import secrets
import sys
import time
from functools import partial
from http import HTTPStatus
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import broky
from orders import ATTEMPTS, QUEUE, Order

TOKEN_SECONDS = 60  # the page renews its token


class Handler(SimpleHTTPRequestHandler):
    client: broky.Client

    def do_POST(self) -> None:
        # In place of a login, each browser tab has a random session. A real shop looks the session up.
        session = self.headers["X-Session"]
        if not session:
            self.answer(HTTPStatus.UNAUTHORIZED, error="the header X-Session is missing")
            return
        try:
            self.route(customer=hashlib.sha256(session.encode()).hexdigest()[:12])
        except broky.Error as error:
            self.answer(HTTPStatus.SERVICE_UNAVAILABLE, error=str(error))

    def route(self, customer: str) -> None:
        if self.path == "/login":
            self.answer(HTTPStatus.OK, customer=customer, token=sign(customer))
        elif found := re.fullmatch(r"/order/(chair|lamp|piano)", self.path):
            order = Order(self.client, customer, secrets.token_hex(4))
            order.show("placed", found[1])
            order.start("charge", found[1])
            self.answer(HTTPStatus.CREATED, number=order.number)
        elif found := re.fullmatch(r"/collect/([0-9a-f]{8})", self.path):
            self.collect(Order(self.client, customer, found[1]))
        else:
            self.answer(HTTPStatus.NOT_FOUND, error="no such item or order")

    def collect(self, order: Order) -> None:
        if order.has("ready"):
            order.cancel("remind")
            order.show("collected", "Collected")
            self.answer(HTTPStatus.OK)
        else:
            self.answer(HTTPStatus.CONFLICT, error="this order is not ready")

    def answer(self, status: HTTPStatus, **fields: str) -> None:
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(fields).encode())

    def log_message(self, *_: object) -> None:
        """Keeps requests out of the terminal."""


def sign(customer: str) -> str:
    """A JWT with HS256. With PyJWT, this is `jwt.encode(claims, secret)`."""
    claims = {"sub": customer, "aud": "broky", "exp": int(time.time()) + TOKEN_SECONDS}
    content = ".".join(encode(json.dumps(part).encode()) for part in ({"alg": "HS256", "typ": "JWT"}, claims))
    signature = hmac.digest(Path("customers.secret").read_bytes(), content.encode(), "sha256")
    return f"{content}.{encode(signature)}"


def encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


if __name__ == "__main__":
    Handler.client = broky.connect()
    Handler.client.create_queue(QUEUE, max_attempts=ATTEMPTS)  # orders can arrive before the worker
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), partial(Handler, directory="public")).serve_forever()
