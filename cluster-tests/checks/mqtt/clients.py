"""Real MQTT clients: plain, with TLS and over WebSocket, and together with clients in Python and over HTTP."""

from __future__ import annotations

import json
import os
import ssl
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from queue import Queue
from typing import Any

import broky
from paho.mqtt import client as paho
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from checks.mqtt.wire import SECONDS, Client, Reason, connect_packet, dial, equal
from checks.nodes import FOUR_WORKERS, Cluster, Node, get, port_of, post

ORIGIN = "https://shop.example"
EX_CONFIG = 78
PAYLOAD = "21 °C".encode()
TTL = 3600
PROPERTIES = {"ContentType": "text/plain", "ResponseTopic": "answers/1", "CorrelationData": b"\xff\0"}
USER_PROPERTIES = [("unit", "°C"), ("broky-reply-to", "of the user")]
HEADERS = {"broky-content-type": b"text/plain", "broky-reply-to": b"answers/1", "broky-correlation-id": b"\xff\0",
           "unit": "°C".encode(), "broky-user-broky-reply-to": b"of the user"}


def properties(kind: int, **values: object) -> Any:
    result = Properties(kind)
    for name, value in values.items():
        setattr(result, name, value)
    return result


class Paho:
    """Makes the calls of paho-mqtt wait for their answers."""

    def __init__(self, transport: str) -> None:
        self.answers: Queue[Any] = Queue()
        self.messages: Queue[Any] = Queue()
        self.inbox = ""
        self.client = paho.Client(paho.CallbackAPIVersion.VERSION2, protocol=paho.MQTTv5, transport=transport,
                                  reconnect_on_failure=False)
        self.client.connect_timeout = SECONDS
        self.client.on_connect = self.client.on_subscribe = self.client.on_publish = lambda *it: self.answers.put(it[-2:])
        self.client.on_message = lambda *it: self.messages.put(it[-1])

    def answer(self, reason: object) -> Any:
        got, its_properties = self.answers.get(timeout=SECONDS)
        equal(got, reason, "the reason code")
        return its_properties

    def subscribe(self, topic: str) -> None:
        self.client.subscribe(topic, qos=2)
        self.answer([2])

    def publish(self, topic: str, payload: bytes, qos: int = 1, retain: bool = False, **values: object) -> None:
        self.client.publish(topic, payload, qos, retain, properties(PacketTypes.PUBLISH, **values))
        self.answer(0)

    def receive(self) -> Any:
        return self.messages.get(timeout=SECONDS)


@contextmanager
def connect_paho(address: str, transport: str = "tcp", tls: ssl.SSLContext | None = None) -> Iterator[Paho]:
    device = Paho(transport)
    if tls:
        device.client.tls_set_context(tls)
    device.client.connect("127.0.0.1", port_of(address), properties=properties(PacketTypes.CONNECT, RequestResponseInformation=1))
    device.client.loop_start()
    try:
        device.inbox = device.answer(0).ResponseInformation
        yield device
    finally:
        device.client.disconnect()
        # paho's thread removes its own handle when it ends, which can happen in the middle of this call.
        with suppress(AttributeError):
            device.client.loop_stop()


def use_mosquitto(cluster: Cluster, address: str, *flags: str | Path) -> None:
    """The subscriber gets a retained value, and then a live message."""
    common = ["-h", "127.0.0.1", "-p", str(port_of(address)), *flags]
    topic = f"home/{len(cluster.commands)}"

    def publish(*arguments: str) -> None:
        equal(cluster.spawn(["mosquitto_pub", *common, "-t", f"{topic}/lamp", *arguments]).wait(SECONDS), 0, "mosquitto_pub")

    publish("-r", "-q", "1", "-m", "off")
    subscriber = cluster.spawn(["mosquitto_sub", *common, "-t", f"{topic}/#", "-C", "2", "-W", str(SECONDS), "-F", "%r %p"],
                               stdout=subprocess.PIPE)
    assert subscriber.stdout
    equal(subscriber.stdout.readline(), b"1 off\n", f"mosquitto_sub {flags}")
    publish("-m", "on")
    equal((subscriber.stdout.read(), subscriber.wait()), (b"0 on\n", 0), f"mosquitto_sub {flags}")


def pass_properties(node: Node, device: Paho, python: Any) -> None:
    def receive(topic: str) -> Any:
        got = device.receive()
        equal((got.topic, got.payload), (topic, PAYLOAD))
        equal({name: getattr(got.properties, name) for name in PROPERTIES}, PROPERTIES, topic)
        equal(set(got.properties.UserProperty), set(USER_PROPERTIES), topic)
        assert TTL - SECONDS <= got.properties.MessageExpiryInterval <= TTL, got.properties
        return got.properties

    device.subscribe("from/+")
    with python.subscribe("from/*") as subscription:
        device.publish("from/mqtt", PAYLOAD, 2, True, **PROPERTIES, UserProperty=2 * USER_PROPERTIES, PayloadFormatIndicator=1,
                       MessageExpiryInterval=TTL)
        message = subscription.receive(SECONDS)
    own = receive("from/mqtt")
    equal((own.UserProperty, own.PayloadFormatIndicator), (2 * USER_PROPERTIES, 1))
    equal((message.key, message.payload, message.headers, message.ttl, message.retain), ("from/mqtt", PAYLOAD, HEADERS, TTL, True))
    python.push("from/python", message.payload, headers=message.headers, ttl=message.ttl)
    receive("from/python")

    [value] = json.loads(get(node.address, "/v1/values?pattern=from/*", SECONDS) or "[]")
    copy = {name: value[name] for name in ("payload", "headers", "headers_base64", "ttl_ms")}
    equal(post(node.address, "/v1/push", [{"key": "from/http", **copy}])[0], 200)
    receive("from/http")


def pass_requests(node: Node, device: Paho, python: Any) -> None:
    device.subscribe(device.inbox)
    with python.subscribe("ask/python") as requests:
        device.publish("ask/python", b"?", ResponseTopic=device.inbox, CorrelationData=b"\xff7")
        python.reply(requests.receive(SECONDS), "42")
    reply = device.receive()
    equal((reply.topic, reply.payload, reply.properties.CorrelationData), (device.inbox, b"42", b"\xff7"))

    device.subscribe("ask/mqtt")
    with ThreadPoolExecutor() as pool:
        by_python = pool.submit(python.request, "ask/mqtt", "1", timeout=30)
        by_http = pool.submit(post, node.address, "/v1/request/ask/mqtt?timeout_ms=30000", b"2")
        for request in [device.receive(), device.receive()]:
            device.publish(request.properties.ResponseTopic, 2 * request.payload, CorrelationData=request.properties.CorrelationData)
        equal((by_python.result().text, by_http.result()), ("11", (200, 22)))
    # Without a quick reply, the requester asks whether there is a responder. An MQTT subscriber must count as one.
    equal(post(node.address, "/v1/request/ask/mqtt?timeout_ms=1000", b"3")[0], 504, "a request without a reply")


def check_plain(binary: str) -> str:
    with Cluster(binary, "--workers", "4", size=1) as cluster:
        [node] = cluster.nodes
        for version in ("mqttv311", "mqttv5"):
            for qos in "012":
                use_mosquitto(cluster, node.address, "-V", version, "-q", qos)
        with connect_paho(node.address) as device, broky.connect(node.address) as python:
            pass_properties(node, device, python)
            pass_requests(node, device, python)
    return "mosquitto's clients with each version and QoS; properties and requests between paho-mqtt, Python and HTTP"


def check_websocket(binary: str) -> str:
    with Cluster(binary, *FOUR_WORKERS, "--allow-origin", ORIGIN, size=1) as cluster:
        script = cluster.spawn(["node", Path(__file__).with_name("websocket.js"), f"ws://{cluster.clients[0]}/mqtt", ORIGIN],
                               stderr=subprocess.PIPE, env={**os.environ, "NODE_PATH": "/usr/share/nodejs"})
        errors = script.communicate(timeout=2 * SECONDS)[1].decode()
        assert script.returncode == 0, errors or "the node has closed a WebSocket"
    return "MQTT.js with each version and QoS; split and joined frames; a foreign origin is refused"


def check_tls(binary: str) -> str:
    cluster = Cluster(binary, *FOUR_WORKERS, size=1)
    [node] = cluster.nodes
    second = cluster.free_address()
    cluster.add_flags("--mqtt-listen", second)
    folder = cluster.use_tls("--client", "lamp")
    cluster.use_access('[users.lamp]\ncertificate = "lamp"\npush = ["home/*"]\nsubscribe = ["home/*"]\n')
    with cluster:
        tls = ssl.create_default_context(cafile=folder / "ca.pem")
        tls.set_alpn_protocols(["mqtt"])
        for address in (node.address, second):
            use_mosquitto(cluster, address, "--cafile", folder / "ca.pem", "--cert", folder / "lamp.pem", "--key", folder / "lamp.key",
                          "--tls-alpn", "mqtt")
            equal(dial(address, connect_packet()).connack(), Reason.NOT_AUTHORIZED, "without TLS")
            client = Client(address)
            client.socket = secured = tls.wrap_socket(client.socket, server_hostname="127.0.0.1")
            equal(secured.selected_alpn_protocol(), "mqtt")
            client.send(connect_packet())
            equal(client.connack(), Reason.NOT_AUTHORIZED, "without a certificate")
        tls.load_cert_chain(folder / "lamp.pem", folder / "lamp.key")
        for transport, protocol in {"tcp": "mqtt", "websockets": "http/1.1"}.items():
            tls.set_alpn_protocols([protocol])
            with connect_paho(second, transport, tls) as device:
                payload = os.urandom(300_000)
                device.subscribe("home/camera")
                device.publish("home/camera", payload)
                equal(device.receive().payload, payload, transport)
        # The first node holds all these ports, so this one could not listen even without the rule.
        refusal = cluster.output("serve", "--listen", node.address, "--peer-listen", node.peer, "--admin-listen", node.admin,
                                 "--mqtt-listen", f"0.0.0.0:{port_of(second)}", code=EX_CONFIG)
        assert "--mqtt-listen" in refusal and "give --tls" in refusal, refusal
    return "ALPN, client certificates and WebSocket; --mqtt-listen needs TLS like --listen"


PARTS = {"plain": check_plain, "websocket": check_websocket, "tls": check_tls}
