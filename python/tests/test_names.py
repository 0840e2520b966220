"""The names under which operators see a client."""

import contextlib
import http.client
import json
import os

import broky
from conftest import SECONDS


def report(node, kind):
    with contextlib.closing(http.client.HTTPConnection(node.admin_address, timeout=SECONDS)) as connection:
        connection.request("GET", f"/{kind}")
        return json.load(connection.getresponse())[kind]


def test_subscriptions_and_members_have_the_name_of_their_client(broky_node, monkeypatch):
    monkeypatch.setenv("BROKY_CLIENT_NAME", "variable")
    with broky.connect(name="büro@here") as named, broky.connect() as other, named.group("work", "jobs"):
        with named.subscribe("a"), named.subscribe("b", name="own"), other.subscribe("c"):
            assert {it["name"] for it in report(broky_node, "subscribers")} == {"büro@here", "own", "variable"}
        assert report(broky_node, "groups")[0]["members"][0]["name"] == f"büro[{os.getpid()}]@here"
