// Shows the nodes, the token ring, the rates, the subscribers and the MQTT sessions.

import { SPAN_SECONDS, showChart } from "./chart.js";
import { $, badIf, fill, fillTable, make, swatch } from "./dom.js";
import { age, byName, bytesOf, count, some } from "./format.js";
import { SESSION_COLUMNS } from "./sessions.js";

const COLORS = 8;
const STATES = { fenced: "dead", evicted: "dead, replaced", unknown: "unknown" };
/** The ring has at most this many cells in one circle. */
const STEPS_MAX = 128;

/** The last samples of each node with their time. The chart keeps the past of a node that does not answer any more. */
const histories = new Map();

export function showCluster(overview, before) {
  const nodes = overview.cluster.nodes.toSorted((one, other) => byName(one.name, other.name));
  const colors = new Map(nodes.map((node, at) => [node.name, `node${at % COLORS}`]));
  showNodes(nodes, colors, overview, before);
  showRing(overview, colors);
  showChart("rates", overview.time, [["pushed", rates(overview, 1)], ["delivered", rates(overview, 2)]]);
  showSubscribers(overview);
  showSessions(overview);
}

function showNodes(nodes, colors, overview, before) {
  const reportIn = (overview, node) => overview?.nodes.find((other) => other.name === node.name)?.report;
  const reported = (cell) => (node) => reportIn(overview, node) ? cell(reportIn(overview, node), node) : "";
  const stored = (cell) => reported(({ storage }) => storage ? cell(storage) : "?");
  const rate = (field) => reported((now, node) => {
    const [then, seconds] = [reportIn(before, node), overview.time - before?.time];
    return then && seconds > 0 && now[field] >= then[field] ? count((now[field] - then[field]) / seconds) : "";
  });
  const delay = (field) => reported(({ latency }) => latency?.[field] ? `${(1000 * latency[field]).toFixed(1)} ms` : "");
  const share = (used, limit) => badIf(used > 0.8 * limit, bytesOf(used, limit));
  const hasShares = nodes.some((node) => reportIn(overview, node)?.storage?.fullest_share_percent !== undefined);
  const state = (node) => {
    const duty = node.is_draining ? "draining" : node.is_aside ? "set aside" : "alive";
    const text = node.liveness === "alive" ? duty : STATES[node.liveness];
    return make("span", { class: text === "alive" ? "good" : "bad" }, text);
  };
  fillTable($("nodes"), [
    ["Node", (node) => make("span", {}, swatch(colors.get(node.name)), node.name), "name"],
    ["State", state],
    ["Leads", (node) => node.leads],
    ["In sync", (node) => node.in_sync],
    ["Pushed/s", rate("pushed_messages")],
    ["Delivered/s", rate("delivered_messages")],
    ["Push p99", delay("push_p99_seconds")],
    ["Longest stall", delay("longest_turn_seconds")],
    ["Clients", reported((report) => report.connections)],
    ["Oldest message", stored((it) => it.oldest_message_seconds === null ? "none" : age(it.oldest_message_seconds))],
    ["Memory", reported((report) => bytesOf(report.memory_used_bytes, report.memory_max_bytes))],
    ["Backlogs", stored((it) => share(it.backlog_bytes, it.backlog_max_bytes))],
    ["Retained", stored((it) => share(it.retained_bytes, it.retained_max_bytes))],
    ...hasShares ? [["Fullest share", stored(({ fullest_share_percent: it = 0 }) => badIf(it > 80, `${it} %`))]] : [],
  ], nodes, "This node is in no cluster yet");
}

/**
 * Tokens run clockwise, and consecutive vbuckets stand in a row from the rim inwards. A vbucket that lacks a copy is
 * pale, and its row has a red mark on the rim.
 */
function showRing({ cluster, nodes, leaders, missing_copies: missing }, colors) {
  const drawn = JSON.stringify([leaders, missing, [...colors]]);
  if (drawn !== $("ring").dataset.drawn) {
    $("ring").dataset.drawn = drawn;
    const rows = Math.max(1, Math.ceil(leaders.length / STEPS_MAX)), steps = Math.ceil(leaders.length / rows);
    const height = Math.min(18, 44 / rows);
    const arc = (step, radius, width, kind) => {
      const point = (step) => [Math.sin(2 * Math.PI * step / steps), -Math.cos(2 * Math.PI * step / steps)]
        .map((part) => (part * radius).toFixed(2));
      const d = `M${point(step)}A${radius} ${radius} 0 ${steps === 1 ? 1 : 0} 1 ${point(steps === 1 ? 0.999 : step + 1)}`;
      return make("path", { d, class: kind, "stroke-width": width });
    };
    const cells = leaders.map((leader, at) => {
      const kind = leader === null ? "fault" : `${colors.get(nodes[leader]?.name)}${missing[at] ? " lacking" : ""}`;
      return arc(Math.floor(at / rows), 102 - height * (at % rows + 0.5), height * 0.9, kind);
    });
    const lacking = missing.flatMap((copies, at) => copies ? [at] : []);
    const marks = [...new Set(lacking.map((at) => Math.floor(at / rows)))].map((step) => arc(step, 106.5, 5, "fault"));
    const words = lacking.length ? `${lacking.length} lack a copy` : "all copies in sync";
    $("ring").replaceChildren(...cells, ...marks, make("text", { y: -6, class: "total" }, cluster.vbuckets),
      make("text", { y: 8 }, "vbuckets"), make("text", { y: 22, class: lacking.length ? "bad" : "" }, words));
  }
  const facts = [
    "A colour is a leader. Pale with a red rim: a copy is missing. Red: no leader.",
    `${some(cluster.replicas, "replica")} wanted, ${cluster.min_isr} to commit`,
    `${cluster.moving} vbuckets are being copied, ${cluster.misplaced} are not where they belong`,
    `raft leader: ${cluster.raft.leader ?? "none"}`,
  ];
  fill($("facts"), ...facts.map((fact) => make("li", {}, fact)));
}

/** The rate of all nodes together, every two seconds. A node's sample is [age, pushed, delivered], oldest first. */
function rates({ nodes, time }, field) {
  for (const { name, report } of nodes) if (report) histories.set(name, [report.history, time]);
  const rateAt = (samples, age) => {
    const at = Math.min(samples.findLastIndex(([sampled]) => sampled > age), samples.length - 2);
    if (at < 0 || age < 0) return [];
    const [older, newer] = [samples[at], samples[at + 1]];
    return [Math.max(0, (newer[field] - older[field]) / (older[0] - newer[0]))];
  };
  const points = [];
  for (let age = SPAN_SECONDS; age >= 0; age -= 2) {
    const known = [...histories.values()].flatMap(([samples, reported]) => rateAt(samples, age - (time - reported)));
    if (known.length) points.push([time - age, known.reduce((sum, rate) => sum + rate)]);
  }
  return points;
}

function showSubscribers({ slowest, groups }) {
  const behind = groups.some((group) => group.lag_messages > 0);
  fillTable($("subscribers"), [
    ["Name", (reader) => reader.name || "?", "name"],
    ["Lag", (reader) => count(reader.lag_messages)],
    ["Behind", (reader) => age(reader.lag_seconds)],
    ["Missed", (reader) => count(reader.missed_messages)],
    ["Patterns", (reader) => reader.patterns.join(" "), "text"],
    ["Address", (reader) => reader.address ?? (reader.absent_seconds === undefined ? "" : "absent"), "text"],
    ["Node", (reader) => reader.node, "text"],
  ], slowest, behind ? "Only groups are behind: see above" : "No subscriber is behind");
}

function showSessions({ mqtt }) {
  $("mqtt").hidden = !mqtt.sessions.length;
  if ($("mqtt").hidden) return;
  // Idle devices would push the rest of the overview off the screen.
  fillTable($("sessions"), SESSION_COLUMNS, mqtt.sessions.filter((it, at) => at < 3 || it.bytes || it.unreported_losses));
  const totals = `${some(mqtt.connections, "connection")} and ${some(mqtt.persistent_sessions, "persistent session")}`;
  fill($("sessions-note"), mqtt.silent.length ? `${totals}, without those of ${mqtt.silent.join(", ")}` : totals);
}
