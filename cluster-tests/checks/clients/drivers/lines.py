"""A client of `scripts/check waits`: lines.py python|mqtt push|sub|work NAME. It pushes the lines of its input, or prints messages."""

import itertools
import os
import sys
import threading
import time


def use_library(verb: str, name: str) -> None:
    import broky

    client = broky.connect()
    if verb == "push":
        for line in sys.stdin:
            client.push(name, line.strip())
    elif verb == "sub":
        for message in client.subscribe("orders.*", start="earliest"):
            print(message.payload.decode(), flush=True)
    else:
        client.work(name, lambda job: print(job.text, flush=True))


def use_mqtt(verb: str, name: str) -> None:
    from paho.mqtt import client as mqtt

    client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, name, clean_session=False)
    client.on_message = lambda _client, _data, message: print(message.payload.decode(), flush=True)

    def publish() -> None:
        for line in sys.stdin:
            client.publish(name, line.strip(), qos=1)

    if verb == "push":
        threading.Thread(target=publish, daemon=True).start()
    else:
        client.on_connect = lambda *_: client.subscribe("orders.tick", qos=1)
    for server in itertools.cycle(os.environ["BROKY_SERVER"].split(",")):
        host, port = server.split(":")
        try:
            client.connect(host, int(port), keepalive=3)
        except OSError:
            continue
        while client.loop(0.2) == mqtt.MQTT_ERR_SUCCESS:
            pass
        time.sleep(0.1)


if __name__ == "__main__":
    (use_mqtt if sys.argv[1] == "mqtt" else use_library)(sys.argv[2], sys.argv[3])
