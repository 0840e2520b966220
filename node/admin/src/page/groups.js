// Shows the list of groups, and one group. Nodes report only counters, so the page computes rates from its own samples.

import { SPAN_SECONDS, showChart } from "./chart.js";
import { $, badIf, fill, fillPairs, fillTable, make } from "./dom.js";
import { age, byName, bytesOf, count, exact, some } from "./format.js";
import { jobsLink } from "./jobs.js";
import { literal, messagesLink } from "./messages.js";

/** A rate is the mean of this many intervals between samples. */
const RATE_SAMPLES = 3;
/** A group's page has links to the messages of this many patterns. Reports have no more. */
const PATTERNS_SHOWN = 16;

/** The samples of the last minutes by the name of their group, oldest first. */
let samples = new Map();

export const groupLink = (name) => `#/groups/${encodeURIComponent(name)}`;

/** The jobs that wait for a worker. The lag also has those in their back-off, which count as scheduled. */
export const waiting = ({ lag_messages: lag, delayed_messages: delayed }) => lag && Math.max(0, lag - delayed);
const scheduled = (group) => group.scheduled_messages + group.delayed_messages;
export const jobCounts = (group) =>
  ({ waiting: waiting(group), running: group.outstanding_messages, scheduled: scheduled(group), dead: group.dead_messages });

/** Takes a sample of each group, and forgets all other groups. */
export function sampleGroups(groups, time) {
  const extended = (group) => {
    const { name, node, received_messages: received, acked_messages: acked } = group;
    const known = (samples.get(name) ?? []).filter((sample) => time - sample.time < SPAN_SECONDS);
    const sample = { time, node, lag: waiting(group), received, acked };
    // The counters begin at 0 when a group starts at a node.
    const older = known.slice(-RATE_SAMPLES).find((it) => it.node === node && it.received <= received && it.acked <= acked);
    if (older && time > older.time) {
      sample.arriving = (received - older.received) / (time - older.time);
      sample.leaving = (acked - older.acked) / (time - older.time);
    }
    return [name, [...known, sample]];
  };
  samples = new Map(groups.map(extended));
}

/** The texts that say why a group needs attention. */
export function troubles(group) {
  const found = [...group.problems];
  if (group.is_rejecting && !found.length) found.push("the backlog is full, so pushes are rejected");
  if (group.lag_messages > 0 && !group.members.length) found.push("jobs wait, and no member runs");
  return found;
}

const rate = (group, field) => count(samples.get(group.name)?.at(-1)?.[field]);
const oldest = (group) => group.backlog_messages && group.backlog_max_bytes ? age(group.oldest_seconds) : "–";
const dead = (group) => group.options.dead_letter_key ? group.dead_letters : group.dead_messages;
const members = (group) => badIf(!group.members.length && group.lag_messages > 0, group.members.length);

/** The number of lost messages. A `?` marks gaps of unknown length. */
function lost({ lost_messages: counted, uncounted_gaps: gaps }) {
  if (!gaps) return badIf(counted, exact(counted));
  return badIf(true, counted ? `${exact(counted)}+?` : "?");
}

/** The mark of a group that is paused or has a rate. Empty for other groups. */
function marks({ options: { rate = "none" } }) {
  return rate === "none" ? [] : [make("span", { class: "tag mark" }, rate === "0" ? "paused" : `at most ${rate}/s`)];
}

/** A member's name. When another member has the same one, its id follows. */
function memberName({ name, id }, all) {
  const isShared = id && all.filter((other) => other.name === name).length > 1;
  return make("span", {}, make("bdi", {}, name || "?"), ...(isShared ? [make("span", { class: "tag mark" }, id)] : []));
}

function backlog({ backlog_bytes: used, backlog_max_bytes: max }) {
  if (!max) return "?";
  const meter = make("progress", { max, value: used, class: used > 0.8 * max ? "bad" : "", "aria-hidden": true });
  return make("span", { class: "gauge" }, bytesOf(used, max), meter);
}

export function showGroups({ groups, groups_omitted: omitted, groups_silent: silent }) {
  const name = (group) => make("div", {}, make("a", { href: groupLink(group.name) }, group.name), ...marks(group),
    ...troubles(group).map((text) => make("p", { class: "bad remark" }, text)));
  fillTable($("groups"), [
    ["Group", name, "name"],
    ["Waiting", (group) => exact(waiting(group))],
    ["Running", (group) => exact(group.outstanding_messages)],
    ["Scheduled", (group) => exact(scheduled(group))],
    ["Oldest job", oldest],
    ["Members", members],
    ["In/s", (group) => rate(group, "arriving")],
    ["Acked/s", (group) => rate(group, "leaving")],
    ["Dead", (group) => badIf(dead(group), exact(dead(group)))],
    ["Lost", lost],
    ["Backlog", backlog],
  ], groups.toSorted((one, other) => byName(one.name, other.name)), "There are no groups");
  const notes = [];
  if (omitted) notes.push(`Not shown: ${some(omitted, "group")} with less lag. The command broky groups lists all.`);
  if (silent.length) notes.push(`No report from ${silent.join(", ")}: groups that run there are missing.`);
  fill($("groups-note"), notes.join(" "));
}

/** Shows one group. `group` is undefined when no node has reported it. */
export function showGroup(name, group, { time, groups_silent: silent }) {
  fill($("group-title"), `Group ${name}`, ...(group ? marks(group) : []));
  document.querySelectorAll(".of-group").forEach((part) => { part.hidden = !group; });
  const unknown = silent.length ? `No node reports this group. ${silent.join(", ")} did not answer.` : "No group has this name.";
  fill($("group-problems"), ...(group ? troubles(group) : [unknown]).map((text) => make("li", { class: "bad" }, text)));
  if (!group) return;
  const jobs = (state, number) => make("a", { href: jobsLink(name, state) }, exact(number));
  fillPairs($("group-figures"), [
    ["Waiting", jobs("waiting", waiting(group))], ["Running", jobs("running", group.outstanding_messages)],
    ["Scheduled", jobs("scheduled", scheduled(group))],
    ["Dead", jobs("dead", group.dead_messages)], ["Oldest job", oldest(group)], ["Members", members(group)],
    ["Backlog", backlog(group)],
  ]);
  fill($("group-find"), make("a", { href: jobsLink(name, "waiting") }, "Find a job by its name"));
  const line = (label, field) =>
    [label, samples.get(name).filter((it) => Number.isFinite(it[field])).map((it) => [it.time, it[field]])];
  showChart("group-lag", time, [line("waiting", "lag")]);
  showChart("group-rates", time, [line("in", "arriving"), line("acked", "leaving")]);
  fillTable($("members"), [
    ["Member", (member) => memberName(member, group.members), "name"],
    ["State", ({ is_silent }) => make("span", { class: is_silent ? "bad" : "good" }, is_silent ? "silent" : "active")],
    ["Running", (member) => exact(member.outstanding_messages)],
    ["Credit", (member) => exact(member.credit)],
    ["Weight", (member) => member.weight],
  ], group.members, "No member runs");
  showCounters(group);
  showDefinition(group);
}

function showCounters(group) {
  const uncounted = group.uncounted_gaps ? ` and ${some(group.uncounted_gaps, "gap")}` : "";
  fill($("group-counters-title"), `Messages since the group started at ${group.node}`);
  fillPairs($("group-counters"), [
    ["Received", exact(group.received_messages)], ["Acked", exact(group.acked_messages)],
    ["Redelivered", exact(group.redelivered_messages)], ["Expired", exact(group.expired_messages)],
    ["Dead letters", badIf(group.dead_letters, exact(group.dead_letters))],
    ["Lost", badIf(group.lost_messages || uncounted, exact(group.lost_messages) + uncounted)],
  ]);
}

function showDefinition({ name, patterns, key_partitions: partitions, options }) {
  const links = patterns.map((pattern) => make("a", { href: messagesLink(pattern) }, pattern));
  const more = patterns.length < PATTERNS_SHOWN ? [] : [`(the first ${PATTERNS_SHOWN})`];
  const pairs = Object.entries(options).map(([option, value]) => [option, value || "–"]);
  fillPairs($("group-options"), [
    ["patterns", make("span", { class: "links" }, ...links, ...more)], ["key_partitions", partitions || "all"], ...pairs,
  ]);
  const key = options.dead_letter_key;
  const href = key ? messagesLink(literal(key)) : jobsLink(name, "dead");
  fill($("group-letters"), make("a", { href, id: "dead-letters" }, "Look at the dead letters"));
}
