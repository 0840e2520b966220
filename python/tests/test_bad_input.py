"""Wrong arguments, wrong settings, a closed client, and no node."""

import hashlib
import pickle
import socket
import subprocess

import broky
import pytest
from broky.testing import Node, find_binary
from conftest import SECONDS, until

WRONG = [
    (TypeError, "key must be str or bytes, not int", lambda client: client.push(1, "")),
    (TypeError, "payload must be str or bytes, not int", lambda client: client.push("k", 5)),
    (TypeError, "payload must be str or bytes, not NoneType", lambda client: client.producer().push("k", None)),
    (TypeError, "payload must be str or bytes, not dict", lambda client: client.request("k", {})),
    (TypeError, "unexpected keyword argument 'tll'", lambda client: client.push("k", "", tll=1)),
    (TypeError, "headers must be a mapping", lambda client: client.push("k", "", headers=["a"])),
    (TypeError, "a header's value must be", lambda client: client.push("k", "", headers={"a": 1})),
    (TypeError, "retain must be bool", lambda client: client.push("k", "", retain="no")),
    (TypeError, "ttl must be a number of seconds", lambda client: client.push("k", "", ttl="1s")),
    (ValueError, "ttl must be above zero", lambda client: client.push("k", "", ttl=0)),
    (ValueError, "ttl must be above zero", lambda client: client.push("k", "", ttl=float("inf"))),
    (ValueError, "uid must have 20 bytes", lambda client: client.push("k", "", uid=b"short")),
    (UnicodeEncodeError, "surrogates", lambda client: client.push("\ud800", "")),
    (ValueError, "timeout must be zero or more", lambda client: client.request("k", "", timeout=-1)),
    (ValueError, "timeout must be zero or more", lambda client: client.subscribe("k").receive(float("nan"))),
    (TypeError, "must be broky.Outgoing, not tuple", lambda client: client.push_batch([("k", "")])),
    (ValueError, "producer_id", lambda client: client.push_batch([], numbers=broky.PushNumbers(0, 1, 1))),
    (ValueError, 'acks must be one of ."committed"', lambda client: client.producer(acks="all")),
    (TypeError, "patterns must be", lambda client: client.subscribe(17)),
    (TypeError, "on_gap must be callable", lambda client: client.subscribe("k", on_gap="ignore")),
    (broky.ConfigError, "no pattern", lambda client: client.subscribe([])),
    (broky.ConfigError, "start is not a resume token", lambda client: client.subscribe("k", start=b"junk")),
    (broky.SubscribeError, "bad pattern", lambda client: client.subscribe("k\\")),
    (ValueError, "credit is out of range", lambda client: client.group("g", "k", credit=-1)),
    (TypeError, "name must be str", lambda client: client.group(None, "k")),
    (TypeError, "unexpected keyword argument 'credit'", lambda client: client.create_group("g", "k", credit=1)),
    (TypeError, "Message", lambda client: client.reply("k", "")),
    (broky.PushRejectedError, "limit", lambda client: client.producer().push("k", b"x" * (2 << 20))),
]


def test_wrong_arguments_are_named_and_harm_nothing(client):
    for error, text, call in WRONG:
        with pytest.raises(error, match=text):
            call(client)
    client.push("k", "good")
    assert [message.text for message in client.subscribe("k", start="earliest").receive_batch(float("inf"))] == ["good"]


def test_closed_client_refuses_every_call(client):
    producer, subscription, member = client.producer(), client.subscribe("k"), client.group("g", "k")
    client.close()
    for call in (
        lambda: client.push("k", ""),
        lambda: client.push_batch([broky.Outgoing("k", "")]),
        client.producer,
        lambda: client.subscribe("k"),
        lambda: client.values("k"),
        lambda: client.group("g"),
        lambda: client.create_group("h", "k"),
        lambda: client.seek_group("g", "live"),
        lambda: client.request("k", ""),
        client.topology,
        lambda: producer.push("k", ""),
        subscription.receive,
        member.receive,
    ):
        with pytest.raises(broky.ClosedError):
            call()
    assert list(subscription) == list(member) == []
    for closed in (member, subscription, producer, client):
        closed.close()


def test_no_node_is_an_error_that_names_the_address():
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{unused.getsockname()[1]}"
        with pytest.raises(ConnectionError, match=address) as raised:
            broky.connect(address)
        copy = pickle.loads(pickle.dumps(raised.value))
        assert isinstance(copy, broky.ConnectError) and copy.retryable and copy.code is None
        with broky.connect([address], lazy=True, connect_timeout=0.2, backoff=(0.01, 0.05)) as client:
            with pytest.raises(broky.PushRejectedError, match="not sent"):
                client.producer(delivery_timeout=0.2).send("k", "")
            with pytest.raises(broky.ConnectError):
                client.subscribe("k")


def test_wrong_settings_are_named(tmp_path):
    (tmp_path / "empty").write_text("\n")
    for error, text, servers, options in [
        (broky.ConfigError, "not host:port", "localhost", {}),
        (broky.ConfigError, "no address", " , ", {}),
        (TypeError, "servers must be", 7400, {}),
        (TypeError, "servers must be", ("127.0.0.1", 7400), {}),
        (TypeError, "unexpected keyword argument 'timeout'", "127.0.0.1:1", {"timeout": 1}),
        (broky.ConfigError, "need each other", "127.0.0.1:1", {"tls_cert": "app.pem"}),
        (broky.ConfigError, "absent.pem", "127.0.0.1:1", {"tls_ca": tmp_path / "absent.pem"}),
        (broky.ConfigError, "is empty", "127.0.0.1:1", {"token_file": tmp_path / "empty"}),
        (broky.ConfigError, "token", "127.0.0.1:1", {"token": "secret\0"}),
        (broky.ConfigError, "hidden", "127.0.0.1:1", {"token_file": "secret"}),
    ]:
        with pytest.raises(error, match=text) as raised:
            broky.connect(servers, lazy=True, **options)
        assert "secret" not in str(raised.value)


def test_empty_variables_count_as_unset(broky_node, monkeypatch):
    for name in ("TLS_CA", "TLS_CERT", "TLS_KEY", "TOKEN", "TOKEN_FILE"):
        monkeypatch.setenv(f"BROKY_{name}", " ")
    monkeypatch.setenv("BROKY_SERVER", f" {broky_node.address} ,")
    with broky.connect() as client:
        client.push("k", "")


def test_tokens_and_certificates_identify_a_user(tmp_path, monkeypatch):
    def run(*arguments):
        return subprocess.run([find_binary(), *arguments], capture_output=True, check=True, timeout=SECONDS).stdout

    run("cert", "--dir", tmp_path, "test=127.0.0.1", "--client", "ops")
    output = run("token").decode()
    token, hash_line = output.splitlines()
    access = f'[users.app]\n{hash_line}\npush = ["open"]\n[users.ops]\ncertificate = "ops"\nadmin = true\n'
    (tmp_path / "access").write_text(access)
    for encoding in ("utf-8-sig", "utf-16"):
        (tmp_path / encoding).write_bytes(output.replace("\n", "\r\n").encode(encoding))
    with Node("--workers", "1", "--tls", tmp_path, "--access", tmp_path / "access") as node:
        with pytest.raises(broky.ConnectError) as raised:
            broky.connect(node.address)
        assert not raised.value.retryable
        monkeypatch.setenv("BROKY_TLS_CA", str(tmp_path / "ca.pem"))
        with broky.connect(node.address, tls_cert=tmp_path / "ops.pem", tls_key=tmp_path / "ops.key") as client:
            client.push("secret", "")
        with pytest.raises(broky.Error, match="UNAUTHENTICATED"):
            broky.connect(node.address, token="wrong").push("open", "")
        monkeypatch.setenv("BROKY_TOKEN", token)
        for options in ({}, {"token_file": tmp_path / "utf-8-sig"}, {"token_file": tmp_path / "utf-16"}):
            with broky.connect(node.address, **options) as client:
                client.push("open", "")
                for call in (lambda: client.push("secret", ""), lambda: client.subscribe("*")):
                    with pytest.raises(broky.Error) as raised:
                        call()
                    assert raised.value.code == "DENIED"


def test_client_follows_its_token_file(tmp_path):
    def write(name, text):
        (tmp_path / "new").write_text(text)
        (tmp_path / "new").replace(tmp_path / name)

    def allow(*tokens):
        hashes = [f"sha256:{hashlib.sha256(token.encode()).hexdigest()}" for token in tokens]
        write("access", f"[users.app]\ntoken = {hashes}\npush = ['k']\nsubscribe = ['k']\n")

    allow("old")
    write("token", "old")
    node = Node("--workers", "1", "--access", tmp_path / "access")
    with node, broky.connect(node.address, token_file=tmp_path / "token") as client:
        subscription = client.subscribe("k")
        allow("old", "newer")
        write("token", "newer")
        client.push("k", "first")
        allow("newer")
        assert subscription.receive(SECONDS).text == "first"

        def has_reconnected():
            client.push("k", "next")
            assert subscription.receive(SECONDS).text == "next"
            return subscription.stats.reconnects

        until(has_reconnected)
