// Fetches /overview each second, and shows the view that the URL's fragment names:
// `#/` for the cluster, `#/groups/NAME` for one group, `#/messages?pattern=P&from=F` for messages.
// `#/jobs?group=NAME&state=S&from=ID` shows a page of jobs, and `#/jobs?group=NAME&name=N` the job with a name.
// `#/sessions?prefix=P&user=U&offline_seconds=S` shows MQTT sessions, and `#/sessions?client=ID` those with a client id.
// `#/connections?find=TEXT&user=U` shows connections.

import { Denied, get, onLogin } from "./api.js";
import { openConnections, showBusiest, showConnections } from "./clients.js";
import { showCluster } from "./cluster.js";
import { $, fill } from "./dom.js";
import { showEvents } from "./events.js";
import { age, byName, some } from "./format.js";
import { jobCounts, sampleGroups, showGroup, showGroups, troubles, waiting } from "./groups.js";
import { showJobCounts, showJobs } from "./jobs.js";
import { showMessages } from "./messages.js";
import { showSessions } from "./sessions.js";

const EVERY_MS = 1000, PATIENCE_MS = 2500;
/** The verdict names at most this many groups. */
const NAMED_MAX = 3;

// `location.hash` changes before its event. An update in between must not draw into a view that does not exist yet.
let shownHash = "";
let paused = false, locked = false, heard = Date.now();
/** The last two overviews, and the groups that are known with the last one. */
let latest = null, before = null, groups = [];

function route() {
  const [, path, query] = shownHash.match(/^#?([^?]*)\??(.*)$/s);
  // Names of groups have no characters that need an encoding.
  if (path.startsWith("/groups/")) return { view: "group", name: path.slice("/groups/".length) };
  if (path === "/connections") return { view: "connections", query: new URLSearchParams(query) };
  if (path === "/jobs") return { view: "jobs", name: new URLSearchParams(query).get("group"), query: new URLSearchParams(query) };
  if (path === "/sessions") return { view: "sessions", query: new URLSearchParams(query) };
  return path === "/messages" ? { view: "messages", query: new URLSearchParams(query) } : { view: "cluster" };
}

function say(text, kind) {
  fill($("verdict"), text);
  $("verdict").className = kind;
}

/** The same rule as in `DiskStatus::problem`. */
const isFull = (disk) => disk && (disk.is_stalled || (disk.size_bytes > 0 && disk.free_bytes < 2 ** 20));

/** Says what an operator should know first. */
function judge({ cluster, outlook, nodes, groups, groups_omitted: omitted }) {
  const names = (list) => list.map(({ name }) => name).sort(byName).join(", ");
  const inState = (...states) => cluster.nodes.filter((node) => states.includes(node.liveness));
  const faults = [];
  const troubled = groups.filter((group) => troubles(group).length);
  if (troubled.length > NAMED_MAX) faults.push(`${troubled.length} groups need attention`);
  else if (troubled.length > 1) faults.push(`groups ${names(troubled)} need attention`);
  else if (troubled.length) faults.push(`group ${names(troubled)} needs attention`);
  const isTroubled = outlook.state !== "well";
  if (isTroubled) faults.push(outlook.summary);
  else faults.push(...outlook.shortages.map(({ summary }) => summary));
  const hasSigns = outlook.shortages.length || outlook.silent.length || Number.isFinite(outlook.evicted_after_seconds);
  $("outlook").hidden = !(isTroubled || hasSigns);
  const [data, since] = outlook.data.split(/ (?=since the founding)/);
  const words = { ...outlook, data, since };
  for (const field of ["data", "since", "next_failure", "action"]) fill($(`outlook-${field}`), words[field] ?? "");
  const full = nodes.filter(({ report }) => isFull(report?.disk));
  if (full.length) faults.push(`free some space on the disk of ${names(full)}`);
  const silent = inState("alive").filter(({ name }) => nodes.some((node) => node.name === name && !node.answers));
  if (silent.length) faults.push(`no report from ${names(silent)}`);
  const sum = groups.reduce((sum, group) => sum + (waiting(group) ?? 0), 0);
  const well = cluster.nodes.length === 1 ? "The node is well" : `All ${cluster.nodes.length} nodes are well`;
  const jobs = sum ? `; groups have ${omitted ? "at least " : ""}${some(sum, "waiting job")}` : "";
  say(faults.length ? faults.join("; ") : well + jobs, faults.length ? "bad" : "good");
}

function show() {
  const { view, name } = route();
  const group = groups.find((group) => group.name === name);
  if (group && view === "jobs") showJobCounts(jobCounts(group));
  if (latest && view === "group") showGroup(name, group, latest);
  if (latest && view === "cluster") for (const part of [showGroups, showCluster, showEvents]) part(latest, before);
}

/** The load has its own request, which does not delay the overview. */
function showLoad() {
  const { view, query } = route();
  if (latest && view === "cluster") showBusiest();
  if (latest && view === "connections") showConnections(query);
}

function navigate() {
  shownHash = location.hash;
  const { view, query } = route();
  for (const other of ["cluster", "connections", "group", "jobs", "messages", "sessions"]) $(`${other}-view`).hidden = other !== view;
  for (const link of document.querySelectorAll("nav a")) link.setAttribute("aria-current", link.dataset.view === view);
  scrollTo(0, 0);
  if (view === "messages") showMessages(query);
  if (view === "jobs") showJobs(query);
  if (view === "sessions") showSessions(query);
  if (view === "connections") openConnections(query);
  showLoad();
  show();
}

/** The overview, and its groups. Adds the opened group if the overview omits it. */
async function fetchState() {
  const overview = await get("overview", PATIENCE_MS), { name } = route();
  const isOmitted = name && overview.groups_omitted && !overview.groups.some((group) => group.name === name);
  const others = isOmitted ? (await get("groups", PATIENCE_MS)).groups.filter((group) => group.name === name) : [];
  return [overview, [...overview.groups, ...others]];
}

/** A locked page shows only the form for a token. It sends no requests, because the node logs each refusal. */
function lock(isLocked) {
  locked = isLocked;
  document.body.classList.toggle("locked", locked);
}

async function update() {
  const state = await fetchState().catch((error) => error);
  if (state instanceof Denied) {
    lock(true);
    return say(`Log in with the token of an admin. The node says: ${state.message}`, "bad");
  }
  document.body.classList.toggle("stale", state instanceof Error);
  if (state instanceof Error) {
    const silence = age((Date.now() - heard) / 1000);
    return say(`${latest?.node ?? location.host} has not answered for ${silence}; the page shows its last answer`, "bad");
  }
  [before, latest, groups] = [latest, ...state];
  heard = Date.now();
  document.title = `${latest.node} - broky`;
  sampleGroups(groups, latest.time);
  judge(latest);
  showLoad();
  show();
}

async function run() {
  for (;;) {
    if (!paused && !locked && !document.hidden) await update().catch(reportError);
    await new Promise((done) => setTimeout(done, EVERY_MS));
  }
}

$("pause").addEventListener("click", () => {
  paused = !paused;
  $("pause").setAttribute("aria-pressed", paused);
  $("pause").textContent = paused ? "Unfreeze page" : "Freeze page";
});
$("groups").addEventListener("click", ({ target }) => {
  if (!target.closest("a") && getSelection().isCollapsed) target.closest("tr")?.querySelector("a")?.click();
});
onLogin(() => {
  if (locked) say("Loading", "");
  heard = Date.now();
  lock(false);
  navigate();
});
addEventListener("hashchange", navigate);
addEventListener("resize", show);
navigate();
run();
