"""Runs the files in python/examples as they are."""

import collections
import os
import re
import subprocess
import sys

import broky
from broky.testing import find_binary
from conftest import EXAMPLES, ROOT, SECONDS, until
from fastapi.testclient import TestClient

from checks.nodes import FOUR_WORKERS, Cluster


def test_shop_has_30_lines_and_is_in_the_docs():
    code = (EXAMPLES / "shop.py").read_text()
    assert len(code.splitlines()) <= 30
    assert code in (ROOT / "docs" / "python.md").read_text()


def test_shop_survives_the_death_of_each_node(tmp_path):
    binary, output = find_binary(), tmp_path / "output"
    subprocess.run([binary, "cert", "--dir", tmp_path, *(f"n{n}=127.0.0.1" for n in (1, 2, 3))], check=True)
    token = subprocess.run([binary, "token"], check=True, capture_output=True, text=True).stdout
    (tmp_path / "token").write_text(token)
    permissions = 'push = ["orders.*", "price.get", "!system/inbox/*"]\nsubscribe = ["*"]\ngroups = ["*"]\n'
    (tmp_path / "access").write_text(f"[users.shop]\n{token.splitlines()[1]}\n{permissions}")
    files = {"tls_ca": str(tmp_path / "ca.pem"), "token_file": str(tmp_path / "token")}

    def printed(word):
        return [int(number) for number in re.findall(rf"^{word} (\d+).*\n", output.read_text(), re.MULTILINE)]

    def catch_up(orders):
        """Waits until so many more orders are pushed, and all of them are seen and billed."""
        wanted = set(range(len(printed("pushed")) + orders))
        words = ("pushed", "seen", "billed")
        until(lambda: shop.poll() is not None or all(wanted <= set(printed(word)) for word in words))
        assert shop.poll() is None
        return wanted

    flags = (*FOUR_WORKERS, "--tls", str(tmp_path), "--access", str(tmp_path / "access"))
    with Cluster(binary, *flags) as cluster, output.open("w") as file:
        variables = {f"BROKY_{name.upper()}": value for name, value in {"server": cluster.clients[0], **files}.items()}
        command = [sys.executable, "-u", EXAMPLES / "shop.py"]
        shop = cluster.spawn(command, env={**os.environ, **variables}, stdout=file, stderr=None)
        for node in cluster.nodes:
            cluster.wait_until_may_stop(node)
            catch_up(20)
            node.kill()
            catch_up(20)
            node.start()
        cluster.wait_until_ready()
        acked = catch_up(20)
        shop.kill()
        shop.wait()
        with broky.connect(cluster.clients, **files) as client:
            stored = [int(order.text) for order in client.subscribe("orders.*", start="earliest", until="now")]
    assert acked <= set(printed("pushed")) <= set(stored)
    for numbers in (stored, printed("seen"), printed("billed")):
        assert [number for number, count in collections.Counter(numbers).items() if count > 1] == []
    assert all(int(price) == 2 * int(order) for order, price in re.findall(r"billed (\d+) (\d+)\n", output.read_text()))


def test_service_bills_orders_and_survives_a_bad_one(client, monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLES)
    from service import app

    failed = client.subscribe("failed.orders")
    with TestClient(app) as http:
        bad, good = (
            http.post("/orders", json={"customer": "c7", "item": item, "count": 2}).json()["order"]
            for item in ("unicorn", "chair")
        )
        until(lambda: http.get(f"/invoices/{good}").status_code == 200)
        assert http.get(f"/invoices/{good}").json() == {"customer": "c7", "total": 80}
        assert b"unicorn" in failed.receive(SECONDS).payload
        assert http.get(f"/invoices/{bad}").status_code == 404
