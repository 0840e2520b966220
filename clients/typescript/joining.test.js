// These tests of joined requests use a stand-in for a node. Run them with `node --test`.
import assert from "node:assert/strict";
import { subscribe, unsubscribe } from "node:diagnostics_channel";
import { on, once } from "node:events";
import { createServer } from "node:http";
import { text } from "node:stream/consumers";
import { test } from "node:test";

import { connect } from "./broky.js";

const COMMITTED = { outcome: "committed" };
const UNKNOWN = { outcome: "unknown", code: "NOT_LEADER", retry: true };
const BLOCKED = { outcome: "rejected", code: "OUT_OF_SEQUENCE", retry: true };
const FULL = { outcome: "rejected", code: "BACKLOG_FULL", retry: true };

/** A client, and a function that returns its next request. That request must have these keys, or this body. */
async function start(t) {
  const server = createServer().listen(0, "127.0.0.1").unref();
  const requests = on(server, "request");
  await once(server, "listening");
  t.after(() => server.closeAllConnections());
  async function expect(keys) {
    const [request, response] = (await requests.next()).value;
    const body = await text(request);
    assert.equal(body.startsWith("[{") ? JSON.parse(body).map((it) => it.key).join("") : body, keys);
    const url = new URL(request.url, "http://node");
    return { url, reply: (json, status = 200) => response.writeHead(status).end(JSON.stringify(json)) };
  }
  return { client: connect({ servers: `127.0.0.1:${server.address().port}` }), expect };
}

/** The code of the error. A question mark follows that of an unknown outcome. */
function shown(call) {
  return call.then(() => "", (error) => error.code + (error.isUnknown ? "?" : ""));
}

function pushAll(client, keys) {
  return [...keys].map((key) => shown(client.push(key, "")));
}

/** A server whose pushes succeed, and the `sec-fetch-mode` of each. Only fetch sends that header. */
async function startRecorder(t) {
  const modes = [];
  const ports = new Set();
  const server = createServer((request, response) => {
    if (request.url.startsWith("/moved/")) return response.writeHead(307, { location: request.url.slice(6) }).end();
    ports.add(request.socket.remotePort);
    modes.push(request.headers["sec-fetch-mode"]);
    response.end(JSON.stringify([COMMITTED]));
  }).listen(0, "127.0.0.1").unref();
  await once(server, "listening");
  t.after(() => server.closeAllConnections());
  return { url: `http://127.0.0.1:${server.address().port}`, modes, ports };
}

test("a call bypasses fetch, unless the program wraps it, observes it or gives it settings", async (t) => {
  const { url, modes } = await startRecorder(t);
  const client = connect({ servers: url });
  await client.push("a", "");

  const own = fetch;
  const wrapper = t.mock.method(globalThis, "fetch", (...all) => own(...all));
  await client.push("a", "");
  wrapper.mock.restore();

  const observer = () => {};
  subscribe("undici:request:create", observer);
  await client.push("a", "");
  unsubscribe("undici:request:create", observer);

  const symbol = [2, 1].map((version) => Symbol.for(`undici.globalDispatcher.${version}`)).find((it) => globalThis[it]);
  const shared = globalThis[symbol];
  globalThis[symbol] = new shared.constructor({ connections: 1 });
  await client.push("a", "").finally(() => (globalThis[symbol] = shared));

  await client.push("a", "");
  assert.deepEqual(modes, [undefined, "cors", "cors", "cors", undefined]);
});

test("the clients of a process share their connections", async (t) => {
  const { url, ports } = await startRecorder(t);
  for (let count = 0; count < 20; count++) await connect({ servers: url }).push("a", "");
  assert.ok(ports.size <= 2, `${ports.size} connections`);
});

test("a call follows a redirect", async (t) => {
  const { url, modes } = await startRecorder(t);
  const client = connect({ servers: `${url}/moved` });
  assert.deepEqual([await client.push("a", ""), await client.push("a", "")], [COMMITTED, COMMITTED]);
  assert.equal(modes.length, 2);
});

test("a message behind a full queue goes alone, with a new producer", async (t) => {
  const { client, expect } = await start(t);
  const results = pushAll(client, "abc");
  const first = await expect("abc");
  first.reply([COMMITTED, FULL, BLOCKED]);
  const alone = await expect("c");
  assert.notEqual(alone.url.searchParams.get("producer"), first.url.searchParams.get("producer"));
  alone.reply([COMMITTED]);
  assert.deepEqual(await Promise.all(results), ["", "BACKLOG_FULL", ""]);
});

test("an unknown message repeats the request, and holds no stored one up", async (t) => {
  const { client, expect } = await start(t);
  const results = pushAll(client, "abc");
  const first = await expect("abc");
  first.reply([COMMITTED, UNKNOWN, FULL]);
  const again = await expect("abc");
  assert.equal(await results[0], "");
  assert.equal(again.url.search, first.url.search);
  again.reply([COMMITTED, COMMITTED, FULL]);
  assert.deepEqual(await Promise.all(results), ["", "", "BACKLOG_FULL"]);
});

test("no message goes alone after a lost answer", async (t) => {
  const { client, expect } = await start(t);
  const results = pushAll(client, "ab");
  (await expect("ab")).reply("", 502);
  (await expect("ab")).reply([FULL, BLOCKED]);
  (await expect("ab")).reply({ code: "DENIED" }, 403);
  assert.deepEqual(await Promise.all(results), ["BACKLOG_FULL?", "OUT_OF_SEQUENCE?"]);
});

test("a refused trace ends the joining", async (t) => {
  const { client, expect } = await start(t);
  const results = pushAll(client, "aa");
  const joined = await expect("aa");
  assert.equal(joined.url.searchParams.get("untraced"), "true");
  joined.reply({ code: "MALFORMED", cause: "TRACED" }, 400);
  (await expect("a")).reply([COMMITTED]);
  results.push(...pushAll(client, "aa"));
  for (let left = 3; left > 0; left--) (await expect("a")).reply([COMMITTED]);
  assert.deepEqual(await Promise.all(results), ["", "", "", ""]);
});

test("a slow request holds no later call back", async (t) => {
  const { client, expect } = await start(t);
  const [early] = pushAll(client, "a");
  const slow = await expect("a");
  const later = pushAll(client, "bc");
  (await expect("bc")).reply([COMMITTED, COMMITTED]);
  assert.deepEqual(await Promise.all(later), ["", ""]);
  slow.reply([COMMITTED]);
  assert.equal(await early, "");
});

test("jobs go alone to a node that refuses their joined request", async (t) => {
  const { client, expect } = await start(t);
  const results = ["a", "b"].map((key) => client.enqueue("q", "job", { key }));
  const joined = await expect("ab");
  assert.equal(joined.url.pathname, "/v1/groups/q/enqueue-many");
  joined.reply({ code: "MALFORMED" }, 404);
  for (const _ of results) {
    const { url, reply } = await expect("job");
    reply({ outcome: "added", id: url.searchParams.get("key") });
  }
  assert.deepEqual((await Promise.all(results)).map((it) => it.id), ["a", "b"]);
});

test("only a plain large message is the body of its request", async (t) => {
  const { client, expect } = await start(t);
  const payload = "x".repeat(20_000);
  const cases = [[{ key: "k", ttlMs: 5 }, payload], [{ key: "k", vbucket: 1 }, "k"], [{ key: "a/b" }, "a/b"], [{}, ""]];
  for (const [fields, body] of cases) {
    const pushed = client.pushMany([{ ...fields, payload }]);
    (await expect(body)).reply(body === payload ? COMMITTED : [COMMITTED]);
    assert.deepEqual(await pushed, [COMMITTED]);
  }
});
