"""Single calls over HTTP, as the packages for TypeScript and Go make them. One caller waits for each answer."""

from __future__ import annotations

import json
from collections.abc import Callable
from http.client import HTTPConnection
from typing import Any
from urllib.parse import urlencode

PAYLOAD = b"x" * 128
VALUES = 10


class Calls:
    """Prepares a queue, a responder and some values at one node. `connect` opens a connection to that node."""

    def __init__(self, connect: Callable[[], HTTPConnection]) -> None:
        self.caller = connect()
        self.responder = connect()
        self.post("groups/counted/create?queue=true")
        for number in range(VALUES):
            self.post(f"push/config.{number}?retain=true", b"17")
        self.listener = connect()
        self.listener.request("GET", "/v1/subscribe?pattern=service")
        self.requests = self.listener.getresponse()
        assert b"ready" in self.requests.readline()

    def by_name(self) -> dict[str, Callable[[], None]]:
        """Each take needs an earlier enqueue."""
        return {"enqueue": self.enqueue, "take": self.take, "request": self.request, "list": self.list_values}

    def enqueue(self) -> None:
        self.post("groups/counted/enqueue", PAYLOAD)

    def take(self) -> None:
        """Also acknowledges the job."""
        [job] = self.post("groups/counted/take?wait_ms=10000")["jobs"]
        self.post("groups/counted/ack", json.dumps([job["receipt"]]).encode())

    def request(self) -> None:
        """Also delivers the request, and pushes its reply."""
        self.caller.request("POST", "/v1/request/service", PAYLOAD)
        while "headers" not in (event := json.loads(self.requests.readline())):
            pass
        headers = event["headers"]
        query = urlencode({"header": f"broky-correlation-id={headers['broky-correlation-id']}"})
        self.responder.request("POST", f"/v1/push/{headers['broky-reply-to']}?{query}", PAYLOAD)
        answer_of(self.responder)
        assert answer_of(self.caller) == PAYLOAD

    def list_values(self) -> None:
        self.caller.request("GET", "/v1/values?pattern=config.*")
        assert len(json.loads(answer_of(self.caller))) == VALUES

    def post(self, path: str, body: bytes = b"") -> Any:
        self.caller.request("POST", f"/v1/{path}", body)
        return json.loads(answer_of(self.caller))


def answer_of(connection: HTTPConnection) -> bytes:
    response = connection.getresponse()
    answer = response.read()
    assert response.status == 200, f"{response.status} {answer!r}"
    return answer
