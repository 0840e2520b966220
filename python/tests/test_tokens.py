"""Signed tokens from PyJWT: what a node accepts, and how clients renew them."""

import asyncio
import json
import os
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import broky
import broky.aio
import jwt
import pytest
from broky.testing import find_binary
from conftest import SECONDS, until
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from checks.nodes import FOUR_WORKERS, WITHOUT_PROXY, Cluster, post

SECRET = "correct horse battery staple " * 3 + "!"
ALLOWANCE_SECONDS = 5
RSA = rsa.generate_private_key(65537, 2048)
KEYS = {"RS256": RSA, "RS384": RSA, "RS512": RSA, "PS256": RSA, "PS384": RSA, "PS512": RSA,
        "ES256": ec.generate_private_key(ec.SECP256R1()), "ES384": ec.generate_private_key(ec.SECP384R1()),
        "EdDSA": ed25519.Ed25519PrivateKey.generate()}
TABLE = """
[signed.shop]
audience = "broky"
issuer = "shop"
push = ["order.{sub}.*"]
subscribe = ["order.{sub}.*"]
groups = ["{sub}"]
"""


def sign(key=SECRET, algorithm="HS256", seconds=600, headers=None, **claims):
    claims = {"sub": "ann", "aud": "broky", "iss": "shop", "exp": time.time() + seconds - ALLOWANCE_SECONDS, **claims}
    return jwt.encode({name: value for name, value in claims.items() if value is not None}, key, algorithm, headers)


def pem(key):
    return key.public_key().public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo).decode()


def trust(shop, settings, **files):
    for name, text in files.items():
        (shop.folder / name).write_text(text)
    shop.use_access(TABLE + settings)


def push(shop, token, key="order.ann.1"):
    return post(shop.clients[0], f"/v1/push/{key}", b"x", authorization=f"Bearer {token}")


def follow(shop, token, subject="ann"):
    return WITHOUT_PROXY.open(f"http://{shop.clients[0]}/v1/subscribe?pattern=order.{subject}.*&token={token}", timeout=SECONDS)


@pytest.fixture
def shop(request):
    cluster = Cluster(find_binary(), *FOUR_WORKERS, "--log", "debug,openraft=off,h2=off", size=getattr(request, "param", 1))
    trust(cluster, 'secret_file = "secret"', secret=SECRET + "\r\n")
    with cluster:
        yield cluster
        logs = "".join(node.log_text() for node in cluster.nodes)
        assert "eyJ" not in logs and "horse" not in logs


def test_token_opens_only_the_keys_of_its_subject(shop):
    assert [push(shop, sign(), key)[0] for key in ("order.ann.1", "order.anna.1", "order.bob.1")] == [200, 403, 403]
    minted = shop.output("token", "--access", shop.folder / "access.toml", "--subject", "bob").strip()
    assert jwt.decode(minted, SECRET, ["HS256"], audience="broky", issuer="shop")["sub"] == "bob"
    assert push(shop, minted, "order.bob.1")[0] == 200


def test_bad_tokens_get_their_cause_from_both_protocols(shop):
    cases = [(sign(seconds=-1), "has expired"), (sign(exp=None), "claim exp"), (sign(exp=time.time() * 1000), "in seconds"),
             (sign(exp=-1e300), "has expired"), (sign(nbf=time.time() + 60), "not valid yet"), (sign(None, "none"), "unsigned"),
             (sign().rpartition(".")[0] + ".", "signature"), (sign("x" * 32), "signature"), (sign(algorithm="HS512"), "algorithm"),
             (sign(RSA, "RS256"), "algorithm"), (sign(aud="mail"), "audience"), (sign(aud=None), "claim aud"),
             (sign(iss="mail"), "issuer"), (sign(iss=None), "claim iss"), (sign(note="x" * 11000), "14336 bytes"),
             *((sign(sub=subject), "claim sub") for subject in ("*", "ann.1", "a/b", "a\0", "!system", "", None))]
    for token, cause in cases:
        status, answer = push(shop, token)
        assert status == 401 and cause in answer["reason"], answer
        with broky.connect(shop.clients, token=token) as client, pytest.raises(broky.Error, match=cause) as refused:
            client.subscribe("order.ann.*")
        assert refused.value.code == "UNAUTHENTICATED"


def test_public_keys_verify_only_their_algorithm(shop):
    for algorithm, key in KEYS.items():
        jwk = {**jwt.get_algorithm_by_name(algorithm).to_jwk(key.public_key(), as_dict=True), "alg": algorithm, "kid": "one"}
        for settings, text in ((f'public_key_file = "key"\nalgorithm = "{algorithm}"', pem(key)),
                               ('jwks_file = "key"', json.dumps({"keys": [{"kty": "future"}, jwk]}))):
            trust(shop, settings, key=text)
            assert push(shop, "unknown, so the node reads its files")[0] == 401
            tokens = {name: sign(key, name, headers={"kid": "one"}) for name, key in {**KEYS, "HS256": SECRET}.items()}
            assert [name for name, token in tokens.items() if push(shop, token)[0] == 200] == [algorithm]
            forged = sign(key, algorithm).rpartition(".")[0] + "." + tokens[algorithm].rpartition(".")[2]
            assert push(shop, forged)[0] == 401


def test_unusable_key_file_stops_a_start_but_not_a_running_node(shop):
    for settings, text, cause in (('secret_file = "missing horse"', "", "No such file"), ('secret_file = "key"', "horse", "32 bytes"),
                                  ('secret_file = "key"', pem(RSA), "no secret"), ('public_key_file = "key"', pem(RSA)[:200], "PEM"),
                                  ('public_key_file = "key"', pem(ec.generate_private_key(ec.SECP256K1())), "P-256"),
                                  ('jwks_file = "key"', '{"keys": [', "JSON"), ('jwks_file = "key"', '{"keys": []}', "no key")):
        trust(shop, settings, key=text)
        until(lambda cause=cause: push(shop, "unknown") and cause in shop.nodes[0].log_text())
        assert push(shop, sign())[0] == 200
        started = subprocess.run(shop.nodes[0].command, capture_output=True, text=True, timeout=SECONDS, check=False)
        assert started.returncode == 78 and cause in started.stderr


def test_keys_overlap_in_a_rotation_and_a_removed_key_ends_its_streams(shop):
    secrets = [SECRET]
    with broky.connect(shop.clients, token=lambda: sign(secrets[-1])) as client, client.subscribe("order.ann.*") as messages:
        old = follow(shop, sign())
        secrets.append("n" * 32)
        trust(shop, 'secret_file = ["new", "secret"]', new=secrets[-1])
        assert [push(shop, sign(secret))[0] for secret in secrets] == [200, 200]
        (shop.folder / "secret").write_text("o" * 32)
        with old:
            assert old.fp.read().count(b'"message"') == 2
        assert [push(shop, sign(secret))[0] for secret in secrets] == [401, 200]
        offsets = [messages.receive(SECONDS).offset for _ in range(3)]
        assert [offset - offsets[0] for offset in offsets] == [0, 1, 2]


def test_open_calls_end_with_their_token(shop):
    token = sign(seconds=3)
    with broky.connect(shop.clients, token=token) as client, follow(shop, token) as events:
        readers = [client.subscribe("order.ann.*"), client.group("ann", "order.ann.*")]
        client.push("order.ann.1", "x")
        assert json.loads(events.readlines()[-1])["cause"] == "TOKEN_EXPIRED"
        for call in (*(partial(list, reader) for reader in readers), partial(client.push, "order.ann.1", "x")):
            with pytest.raises(broky.Error, match="has expired"):
                call()
    status, answer = post(shop.clients[0], "/v1/groups/bob/take?pattern=order.bob.*", authorization=f"Bearer {sign(sub='bob', seconds=1)}")
    assert (status, answer["cause"]) == (401, "TOKEN_EXPIRED")


def test_each_subject_has_its_own_limit(shop):
    trust(shop, 'secret_file = "key"\nlimit = { connections = 1 }', key="k" * 32)
    with follow(shop, sign("k" * 32)), follow(shop, sign("k" * 32, sub="bob"), "bob"):
        assert push(shop, sign("k" * 32))[0] == 429
    until(lambda: push(shop, sign("k" * 32))[0] == 200)
    assert "bob" not in shop.nodes[0].page("/metrics")


@pytest.mark.parametrize("shop", [1, 5], indirect=True)
def test_renewal_loses_and_repeats_nothing(shop):
    tokens = []
    with broky.connect(shop.clients, token=lambda: tokens.append(sign(seconds=0.7)) or tokens[-1]) as client:
        messages = client.subscribe("order.ann.*")
        worker = client.group("ann", "order.ann.job")
        client.push("order.ann.job", "0")
        with worker.receive(SECONDS), broky.connect(shop.clients, token=sign()) as other:
            rival = other.group("ann", "order.ann.job")
            pushed = 1
            while len(tokens) < 6:
                client.push(f"order.ann.{pushed}", str(pushed))
                client.push_batch([broky.Outgoing("order.ann.batch", str(pushed + 1))])
                client.topology()
                pushed += 2
            with pytest.raises(broky.ReceiveTimeoutError):
                rival.receive(0.1)
        client.push("order.ann.job", "last")
        assert worker.receive(SECONDS).payload == b"last"
        assert {messages.receive(SECONDS).text for _ in range(pushed + 1)} == {*map(str, range(pushed)), "last"}
    until(lambda: all(thread.name != "broky-tokens" for thread in threading.enumerate()))


def test_token_function_may_be_async_and_may_fail(shop, caplog):
    calls = []

    async def token():
        calls.append(asyncio.get_running_loop())
        return sign(seconds=0.5) if len(calls) != 2 else 1 / 0

    async def main():
        async with broky.aio.connect(shop.clients, token=token) as client:
            while len(calls) < 4:
                await client.push("order.ann.1", "x")
        assert set(calls) == {asyncio.get_running_loop()}

    asyncio.run(main())
    until(lambda: "ZeroDivisionError" in caplog.text)
    with pytest.raises(TypeError, match="broky.aio"):
        broky.connect(shop.clients, token=token)
    with pytest.raises(broky.ConnectError, match="must be str"):
        broky.connect(shop.clients, token=lambda: None)
    with broky.connect(shop.clients, token=lambda: sign("x" * 32)) as client, pytest.raises(broky.Error, match="signature"):
        client.push("order.ann.1", "x")


def test_workers_go_on_while_the_access_file_is_read(shop):
    token = sign()
    os.mkfifo(shop.folder / "slow")
    trust(shop, 'secret_file = ["secret", "slow"]')
    with ThreadPoolExecutor(8) as pool, (shop.folder / "slow").open("w") as slow:
        waiting = [pool.submit(push, shop, sign("n" * 32)) for _ in range(8)]
        assert [push(shop, token)[0] for _ in range(20)] == [200] * 20 and shop.is_ready()
        assert not any(login.done() for login in waiting)
        (shop.folder / "slow").unlink()
        (shop.folder / "slow").write_text("n" * 32)
        slow.write("n" * 32)
    assert [login.result()[0] for login in waiting] == [200] * 8


def test_token_function_that_hangs_is_called_again(shop, monkeypatch):
    monkeypatch.setattr("broky._tokens.AWAIT_SECONDS", 0.1)
    released = threading.Event()
    calls = iter([released.wait, sign])
    with broky.connect(shop.clients, token=lambda: next(calls, sign)()) as client:
        client.push("order.ann.1", "x")
    released.set()
