// MQTT.js and plain WebSockets against a node: node mqtt_websocket.js ws://ADDRESS/mqtt ALLOWED_ORIGIN
const assert = require("node:assert/strict");
const { randomBytes } = require("node:crypto");
const { on, once } = require("node:events");
const { promisify } = require("node:util");
const mqtt = require("mqtt");
const { generate, parser } = require("mqtt-packet");
const WebSocket = require("ws");

const [url, origin] = process.argv.slice(2);

async function library(protocolVersion) {
  const client = mqtt.connect(url, { protocolVersion, reconnectPeriod: 0, wsOptions: { origin } });
  const call = (name, ...values) => promisify(client[name]).apply(client, values);
  await once(client, "connect");
  await call("subscribe", `js/${protocolVersion}/+`, { qos: 2 });
  for (const qos of [0, 1, 2]) {
    for (const payload of [0, 10, 500_000].map((size) => randomBytes(size))) {
      const topic = `js/${protocolVersion}/${qos}`;
      const [[, , got]] = await Promise.all([once(client, "message"), call("publish", topic, payload, { qos })]);
      assert.deepEqual([got.topic, got.qos, got.payload.equals(payload)], [topic, qos, true]);
    }
  }
  await call("end", false, {});
}

// `send` cuts the bytes of three packets into frames.
async function frames(topic, send) {
  const socket = new WebSocket(url, ["mqttv3.1", "mqtt"]);
  const packets = parser();
  socket.on("message", (data) => packets.parse(data));
  await once(socket, "open");
  assert.equal(socket.protocol, "mqtt");
  send(socket, Buffer.concat([
    generate({ cmd: "connect", clientId: topic }),
    generate({ cmd: "subscribe", messageId: 1, subscriptions: [{ topic, qos: 0 }] }),
    generate({ cmd: "publish", topic, payload: "whole" }),
  ]));
  const got = [];
  for await (const [packet] of on(packets, "packet")) {
    if (got.push(String(packet.payload ?? packet.cmd)) === 3) break;
  }
  assert.deepEqual(got, ["connack", "suback", "whole"]);
  socket.ping();
  await once(socket, "pong");
  socket.send("a text frame ends the connection");
  await once(socket, "close");
}

async function main() {
  await library(4);
  await library(5);
  await frames("joined", (socket, bytes) => socket.send(bytes));
  await frames("split", (socket, bytes) => bytes.forEach((byte) => socket.send(Buffer.of(byte))));
  await frames("fragments", (socket, bytes) => {
    socket.send(Buffer.of());
    socket.send(bytes.subarray(0, 30), { fin: false });
    socket.ping();
    socket.send(bytes.subarray(30));
  });
  await assert.rejects(once(new WebSocket(url, "mqtt", { origin: "https://foreign.example" }), "open"), /403/);
  await assert.rejects(once(new WebSocket(url, "chat"), "open"), /400/);
  process.exit(0);
}

// Node also exits when a socket closes while `main` waits for it.
process.exitCode = 1;
main();
