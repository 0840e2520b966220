// These tests use a stand-in for a node. Run them with `node --test`.
import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { tmpdir } from "node:os";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import tls from "node:tls";

import { connect } from "./broky.js";

const REFUSALS = {
  "a node": (response) => response.writeHead(503).end('{"code":"OVERLOADED","cause":"CONNECTION_LIMIT","reason":"full","retry":true}'),
  "a node without causes": (response) => response.writeHead(503).end('{"code":"OVERLOADED","reason":"full","retry":true}'),
  "a proxy": (response) => response.writeHead(429).end(),
  "open files": (response) => response.destroy(),
};

async function serve(t, answer) {
  const server = createServer(answer).listen(0, "127.0.0.1").unref();
  await once(server, "listening");
  t.after(() => server.closeAllConnections());
  return `http://127.0.0.1:${server.address().port}`;
}

/** A worker and a node with one job. While `isFull` is set, an open join makes the node refuse all other requests. */
async function startWorker(t, refuse, isFull) {
  const node = { isFull, isTaken: false, joins: 0, joinsBegun: 0, extendedAt: -Infinity, hasHurried: false };
  const stop = new AbortController();
  t.after(() => stop.abort());
  node.servers = await serve(t, (request, response) => {
    const verb = request.url.split("?")[0].split("/").pop();
    if (node.isFull && node.joins > 0) return refuse(response);
    if (verb === "join") {
      node.joins++;
      node.joinsBegun++;
      response.write('{"type":"joined","ack_deadline_ms":30000}\n');
      const heartbeats = setInterval(() => response.write('{"type":"heartbeat"}\n'), 500);
      return response.on("close", () => {
        node.joins--;
        clearInterval(heartbeats);
      });
    }
    if (verb === "subscribe") return response.writeHead(200, { "content-type": "application/x-ndjson" }).write('{"type":"ready"}\n');
    if (verb === "extend" && node.joins === 0) {
      node.hasHurried ||= performance.now() - node.extendedAt < 3000;
      node.extendedAt = performance.now();
    }
    if (verb === "take" && node.isTaken) return setTimeout(() => response.end('{"jobs":[],"gaps":[]}'), 200);
    node.isTaken ||= verb === "take";
    response.end('{"jobs":[{"receipt":"r"}],"gaps":[],"ack_deadline_ms":30000}');
  });
  const handler = () => until("the job may end", () => node.hasHurried || stop.signal.aborted);
  connect({ servers: node.servers }).work("mail", handler, { signal: stop.signal, onError() {} });
  return node;
}

async function until(what, condition) {
  for (const end = performance.now() + 120_000; !condition(); await sleep(10)) assert(performance.now() < end, `timed out until ${what}`);
}

for (const [limit, refuse] of Object.entries(REFUSALS)) {
  test(`a worker runs a job when the limit of ${limit} leaves one connection`, async (t) => {
    const node = await startWorker(t, refuse, true);
    await until("the worker has the job", () => node.isTaken);
  });
}

test("a busy worker makes room for another client, and joins again", async (t) => {
  const node = await startWorker(t, REFUSALS["a node"], false);
  await until("the worker has joined, and has the job", () => node.isTaken && node.joins === 1);
  node.isFull = true;
  (await connect({ servers: node.servers, timeoutMs: 100_000 }).subscribe("*", { onMessage() {} })).close();
  node.isFull = false;
  await until("the worker shows its life twice within 3 s", () => node.hasHurried);
  await until("the worker joins again", () => node.joins === 1);
});

const OTHER_FAILURES = {
  "a busy node": (response) => response.writeHead(503).end('{"code":"OVERLOADED","cause":"BUSY","reason":"a slow connection","retry":true}'),
  "a proxy": REFUSALS["a proxy"],
  "a cut": REFUSALS["open files"],
};

for (const [cause, refuse] of Object.entries(OTHER_FAILURES)) {
  test(`a busy worker keeps its stream while calls fail because of ${cause}`, async (t) => {
    let refusals = 0;
    const node = await startWorker(t, (response) => {
      if (response.req.url.includes("/create")) node.isFull = ++refusals < 10;
      refuse(response);
    }, false);
    await until("the worker has joined, and has the job", () => node.isTaken && node.joins === 1);
    node.isFull = true;
    await connect({ servers: node.servers, timeoutMs: 100_000 }).createQueue("other");
    assert.deepEqual([node.isFull, node.joins, node.joinsBegun], [false, 1, 1]);
  });
}

test("a token reaches an explicit http:// URL beside BROKY_TLS_CA, with a warning", async (t) => {
  const servers = await serve(t, (request, response) => response.writeHead(400).end(request.headers.authorization));
  const logged = t.mock.method(console, "error", () => {});
  process.env.BROKY_TLS_CA = "system";
  t.after(() => delete process.env.BROKY_TLS_CA);
  await assert.rejects(connect({ servers, token: "secret" }).push("key", ""), /Bearer secret/);
  assert.match(logged.mock.calls[0].arguments[0], /token in clear text/);
});

test("an appended CA is used, or its file is rejected", (t) => {
  const folder = mkdtempSync(`${tmpdir()}/broky-`);
  t.after(() => rmSync(folder, { recursive: true }));
  process.env.BROKY_TLS_CA = `${folder}/ca.pem`;
  t.after(() => delete process.env.BROKY_TLS_CA);
  const created = t.mock.method(tls, "createSecureContext");
  const [old, next] = tls.rootCertificates;
  const open = (second) => {
    writeFileSync(process.env.BROKY_TLS_CA, Buffer.concat([Buffer.from(old), Buffer.from(second)]));
    connect({ servers: "127.0.0.1:1" });
    return created.mock.calls.at(-1).arguments[0].ca.join("");
  };
  for (const second of [next, `\ufeff${next}`, Buffer.from(`\ufeff${next}`, "utf16le"), `\n${next}`.replaceAll("\n", " \r  ")]) {
    assert.equal(open(second), `${old}\n${next}\n`);
  }
  for (const damaged of [next.slice(1), next.slice(0, 200), `#${next}`, next.replace("MII", "AAA")]) {
    assert.throws(() => open(`\n${damaged}`), /BROKY_TLS_CA.* PEM block/);
  }
  writeFileSync(`${folder}/empty`, "");
  for (const name of ["BROKY_TLS_CERT", "BROKY_TLS_KEY"]) {
    process.env[name] = `${folder}/empty`;
    t.after(() => delete process.env[name]);
  }
  assert.throws(() => open(next), /BROKY_TLS_CERT has no certificate/);
});
