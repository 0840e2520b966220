// Fetches /overview each second and shows it. All text of users (names, keys, patterns) becomes text nodes.
"use strict";

const EVERY_MS = 1000, PATIENCE_MS = 2500, COLORS = 8;
const $ = (id) => document.getElementById(id);
let paused = false, heard = Date.now(), before = null, host = location.host;

/** An element with attributes and children; strings become text. */
function make(name, attributes = {}, ...children) {
  const isSvg = ["path", "text", "line", "polyline"].includes(name);
  const element = isSvg ? document.createElementNS("http://www.w3.org/2000/svg", name) : document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  element.append(...children.map(String).map((text, at) => children[at] instanceof Node ? children[at] : text));
  return element;
}

function count(number) {
  if (number === null || number === undefined) return "?";
  if (number < 10000) return Math.round(number).toString();
  return number < 1e6 ? `${(number / 1e3).toFixed(0)} k` : `${(number / 1e6).toFixed(2)} M`;
}

function bytes(number) {
  return number < 2 ** 30 ? `${(number / 2 ** 20).toFixed(0)} MiB` : `${(number / 2 ** 30).toFixed(1)} GiB`;
}

function age(seconds) {
  if (seconds < 10) return `${seconds.toFixed(1)} s`;
  return seconds < 120 ? `${seconds.toFixed(0)} s` : `${(seconds / 60).toFixed(0)} min`;
}

function say(text, kind) {
  if ($("verdict").textContent !== text) $("verdict").textContent = text;
  $("verdict").className = kind;
}

/** What an operator should know first. */
function judge({ cluster, nodes }) {
  const named = (state) => cluster.nodes.filter((node) => node.liveness === state).map((node) => node.name).join(", ");
  const faults = [];
  if (!cluster.is_current) faults.push("no raft leader: the state of other nodes is unknown");
  const dead = [named("fenced"), named("evicted")].filter(Boolean).join(", ");
  if (dead) faults.push(`dead: ${dead}`);
  if (cluster.leaderless) faults.push(`${cluster.leaderless} vbuckets without a leader`);
  if (cluster.frozen) faults.push(`${cluster.frozen} vbuckets take no messages`);
  if (cluster.under_replicated) faults.push(`${cluster.under_replicated} vbuckets lack replicas`);
  const silent = nodes.filter((node, at) => !node.answers && cluster.nodes[at]?.liveness === "alive");
  if (silent.length) faults.push(`no report from ${silent.map((node) => node.name).join(", ")}`);
  say(faults.length ? faults.join("; ") : `All ${cluster.nodes.length} nodes are well`, faults.length ? "bad" : "good");
}

function rows(table, list, cells, nothing) {
  const body = $(table).tBodies[0];
  const width = $(table).tHead.rows[0].cells.length;
  const lines = list.map((item, at) => make("tr", {}, ...cells(item, at).map((cell) => make("td", {}, cell))));
  body.replaceChildren(...(lines.length ? lines : [make("tr", {}, make("td", { colspan: width }, nothing))]));
}

const STATES = { alive: "alive", fenced: "dead", evicted: "dead, replaced", unknown: "unknown" };

function showNodes({ cluster, nodes, time }) {
  const rate = (name, field, now) => {
    const then = before?.nodes.find((node) => node.name === name)?.report;
    const seconds = time - (before?.time ?? time);
    return then && seconds > 0 && now[field] >= then[field] ? count((now[field] - then[field]) / seconds) : "";
  };
  rows("nodes", cluster.nodes, (node, at) => {
    const report = nodes.find((other) => other.name === node.name)?.report;
    const name = make("span", {}, make("span", { class: "swatch" }), node.name);
    name.firstChild.style.background = `var(--c${at % COLORS})`;
    const state = node.is_draining && node.liveness === "alive" ? "draining" : STATES[node.liveness];
    return [
      name, make("span", { class: state === "alive" ? "good" : "bad" }, state), node.leads, node.in_sync,
      ...(report ? [
        rate(node.name, "pushed_messages", report), rate(node.name, "delivered_messages", report),
        `${bytes(report.memory_used_bytes)} of ${bytes(report.memory_max_bytes)}`, report.connections,
      ] : ["", "", "", ""]),
    ];
  }, "none");
}

/** Draws the ring: tokens run clockwise, and vbuckets that follow one another stand in a row from the rim inwards. */
function showRing({ cluster, leaders }) {
  const drawn = JSON.stringify(leaders);
  if (drawn !== $("ring").dataset.drawn) {
    $("ring").dataset.drawn = drawn;
    const rows = Math.max(1, Math.ceil(leaders.length / 128)), steps = Math.ceil(leaders.length / rows);
    const height = Math.min(18, 60 / rows);
    const cells = leaders.map((leader, at) => {
      const radius = 105 - height * (at % rows + 0.5);
      const point = (step) => [Math.sin(2 * Math.PI * step / steps), -Math.cos(2 * Math.PI * step / steps)]
        .map((c) => (c * radius).toFixed(2));
      const step = Math.floor(at / rows);
      const end = steps === 1 ? 0.999 : step + 1;
      const cell = make("path", { d: `M${point(step)}A${radius} ${radius} 0 ${steps === 1 ? 1 : 0} 1 ${point(end)}` });
      cell.style.strokeWidth = height * 0.9;
      cell.style.stroke = leader === null ? "var(--bad)" : `var(--c${leader % COLORS})`;
      return cell;
    });
    $("ring").replaceChildren(...cells, make("text", { y: 2 }, cluster.vbuckets), make("text", { y: 18 }, "vbuckets"));
  }
  const facts = [
    `${cluster.replicas} replicas wanted, ${cluster.min_isr} to commit`,
    `${cluster.moving} vbuckets are being copied, ${cluster.misplaced} are not where they belong`,
    `raft leader: ${cluster.raft.leader ?? "none"}`,
  ];
  $("facts").replaceChildren(...facts.map((fact) => make("li", {}, fact)));
}

/** Rates of all nodes together, by age in steps of two seconds; the newest first. */
function series(nodes, field) {
  const sums = [];
  for (const { report } of nodes) {
    const points = report?.history ?? [];
    for (let at = 1; at < points.length; at++) {
      const [older, newer] = [points[at - 1], points[at]];
      const rate = (newer[field] - older[field]) / (older[0] - newer[0]);
      const step = Math.round(newer[0] / 2);
      if (rate >= 0) sums[step] = (sums[step] ?? 0) + rate;
    }
  }
  return Array.from(sums, (sum) => sum ?? 0);
}

function showRates({ nodes }) {
  const lines = [["pushed", series(nodes, 1)], ["delivered", series(nodes, 2)]];
  const top = Math.max(10, ...lines.flatMap(([, rates]) => rates));
  const draw = ([name, rates]) => make("polyline", {
    class: name, points: rates.map((rate, at) => `${(600 - at * 4).toFixed(1)},${(160 - rate / top * 140).toFixed(1)}`).join(" "),
  });
  $("rates").replaceChildren(
    make("line", { x1: 0, x2: 600, y1: 160, y2: 160 }), make("line", { x1: 0, x2: 600, y1: 20, y2: 20 }),
    make("text", { x: 2, y: 14 }, `${count(top)}/s`), make("text", { x: 2, y: 175 }, "5 min ago"), ...lines.map(draw));
  const now = ([name, rates], at) => {
    const swatch = make("span", { class: "swatch" });
    swatch.style.background = `var(--c${at})`;
    return make("span", {}, swatch, `${count(rates[0] ?? 0)} ${name}  `);
  };
  $("rates-now").replaceChildren(...lines.map(now));
}

function showSubscribers({ slowest }) {
  rows("subscribers", slowest, (reader) => [
    reader.name || "?", count(reader.lag_messages), age(reader.lag_seconds), count(reader.missed_messages),
    reader.patterns.join(" "), reader.address ?? "", reader.node,
  ], "Nobody is behind");
}

const WORDS = {
  "node-joined": (event) => `${event.node} joined`,
  "node-died": (event) => `${event.node} died`,
  "node-returned": (event) => `${event.node} is back`,
  "node-draining": (event) => `${event.node} is being drained`,
  "node-forgotten": (event) => `${event.node} was removed`,
  "leader-changed": (event) => `${event.node} took over ${event.vbuckets} vbuckets`,
  "leader-lost": (event) => `${event.vbuckets} vbuckets of ${event.node} have no leader`,
  "subscriber-missed": (event) => `${event.subscriber} missed ${count(event.messages)} messages at ${event.node}`,
};

function showEvents({ events }) {
  const line = (event) => {
    const at = new Date(event.time * 1000);
    const words = (WORDS[event.event] ?? (() => `${event.event}: ${event.node}`))(event);
    return make("li", {}, make("time", { datetime: at.toISOString() }, at.toLocaleTimeString()), words);
  };
  const lines = events.slice(-12).reverse().map(line);
  $("events").replaceChildren(...(lines.length ? lines : [make("li", {}, "Nothing has happened")]));
}

async function update() {
  try {
    const answer = await fetch("overview", { signal: AbortSignal.timeout(PATIENCE_MS), cache: "no-store" });
    if (!answer.ok) throw new Error(`status ${answer.status}`);
    const overview = await answer.json();
    heard = Date.now();
    host = overview.node;
    document.title = `${overview.node} - broky`;
    $("main").classList.remove("stale");
    judge(overview);
    for (const show of [showNodes, showRing, showRates, showSubscribers, showEvents]) show(overview);
    before = overview;
  } catch (error) {
    $("main").classList.add("stale");
    say(`${host} has not answered for ${age((Date.now() - heard) / 1000)}; the page shows its last answer`, "bad");
  }
}

async function run() {
  for (;;) {
    if (!paused && !document.hidden) await update();
    await new Promise((done) => setTimeout(done, EVERY_MS));
  }
}

$("pause").addEventListener("click", () => {
  paused = !paused;
  $("pause").setAttribute("aria-pressed", paused);
  $("pause").textContent = paused ? "Continue" : "Pause";
});
run();
