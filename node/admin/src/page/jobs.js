// Shows a page of a group's jobs, or the job with a name, and retries or deletes them.
import { get } from "./api.js";
import { $, fill, make } from "./dom.js";
import { age, clock, exact, some } from "./format.js";

const PATIENCE_MS = 15000, LIMIT = 50, PAYLOAD_SHOWN = 4096;
/** What an operator can do with the jobs in each state. */
const ACTIONS = new Map([["waiting", ["Delete"]], ["running", []], ["scheduled", ["Retry", "Delete"]], ["dead", ["Retry", "Delete"]]]);

/** The number of the latest request. The answer to an earlier one is dropped. */
let requests = 0;

/** The node, and older links, call a scheduled job `delayed`. */
const shown = (state) => state === "delayed" ? "scheduled" : state;
const sent = (state) => state === "scheduled" ? "delayed" : state;

$("jobs-search").addEventListener("submit", (event) => {
  event.preventDefault();
  const query = new URLSearchParams({ group: $("jobs-search").dataset.group, name: $("job-name").value });
  if (location.hash === `#/jobs?${query}`) showJobs(query);
  else location.hash = `#/jobs?${query}`;
});

export const jobsLink = (group, state, from) => `#/jobs?${new URLSearchParams({ group, state, ...(from && { from }) })}`;

/** Shows the page that a link describes. `done` is the result of an action. */
export async function showJobs(query, done = "") {
  const { group = "", state: linked = "waiting", from, name } = Object.fromEntries(query);
  const state = shown(linked);
  const path = `groups/${encodeURIComponent(group)}/jobs`;
  const request = ++requests;
  const buttons = (state, id) => (ACTIONS.get(state) ?? []).map((action) => {
    const button = make("button", { type: "button" }, id ? action : `${action} all ${state} jobs`);
    button.addEventListener("click", async () => {
      const isHarmless = id && action === "Retry";
      if (!isHarmless && !confirm(`${action} ${id ? `the job ${id}` : `all ${state} jobs`} of ${group}${id ? "" : ", on all pages"}?`)) return;
      try {
        const selection = new URLSearchParams({ state: sent(state), ...(id && { id }) });
        const { count } = await get(`${path}/${action.toLowerCase()}?${selection}`, PATIENCE_MS, "POST");
        if (request === requests) showJobs(query, `${action === "Retry" ? "Retried" : "Deleted"} ${some(count, "job")}. `);
      } catch (error) {
        say(error.message, true);
      }
    });
    return button;
  });
  fill($("jobs-title"), "Jobs of ", make("a", { href: `#/groups/${encodeURIComponent(group)}` }, group));
  const tab = (other) => make("a", { href: jobsLink(group, other), "aria-current": !name && other === state }, other);
  fill($("jobs-states"), ...[...ACTIONS.keys()].map(tab));
  $("jobs-search").dataset.group = group;
  $("job-name").value = name ?? "";
  for (const part of ["jobs", "jobs-actions", "jobs-pages", "jobs-next"]) $(part).replaceChildren();
  say("Loading");
  try {
    const selection = name ? { name } : { state: sent(state), max: LIMIT, ...(from && { from }) };
    const { jobs, next } = await get(`${path}?${new URLSearchParams({ ...selection, stale: true })}`, PATIENCE_MS);
    if (request !== requests) return;
    if (name) say(done + (jobs.length ? `The job is ${shown(jobs[0].state)}.` : "No job has this name."));
    else say(`${done}${some(jobs.length, `${state} job`)}${next || from ? " on this page" : ""}.`);
    if (jobs.length && !name) $("jobs-actions").append(...buttons(state));
    $("jobs").append(...jobs.map((job) => describe(job, buttons(shown(job.state), job.id))));
    for (const part of ["jobs-pages", "jobs-next"]) {
      if (from) $(part).append(make("a", { href: jobsLink(group, state) }, "First page"));
      if (next) $(part).append(make("a", { href: jobsLink(group, state, next) }, "Next page"));
    }
  } catch (error) {
    if (request === requests) say(error.message, true);
  }
}

/** Adds the number of jobs to the tab of each state. */
export function showJobCounts(counts) {
  [...ACTIONS.keys()].forEach((state, at) => fill($("jobs-states").children[at], `${state} (${exact(counts[state])})`));
}

function say(text, isBad = false) {
  fill($("jobs-note"), text);
  $("jobs-note").className = isBad ? "bad" : "faint";
}

function describe(job, buttons) {
  const at = new Date(job.time_ms);
  const payload = job.payload ?? `base64 ${job.payload_base64}`;
  const facts = [
    job.name && `name ${job.name}`,
    `id ${job.id}`,
    some(job.attempt, "attempt"),
    job.priority && `priority ${job.priority}`,
    job.due_in_ms && `due in ${age(job.due_in_ms / 1000)}`,
    job.schedule && (job.schedule.cron ? `cron ${job.schedule.cron} (${job.schedule.zone})` : `every ${age(job.schedule.every_ms / 1000)}`),
    job.window_left_ms && `name in use for ${age(job.window_left_ms / 1000)}`,
    job.member && `at ${job.member}`,
    job.failed_by && `failed in ${job.failed_by}`,
    job.failed_at_ms && `failed on ${new Date(job.failed_at_ms).toLocaleString("en-GB")}`,
  ];
  return make("li", {},
    make("p", {},
      make("time", { datetime: at.toISOString(), title: at.toString() }, clock(job.time_ms / 1000)),
      make("bdi", { class: "key" }, job.key ?? `base64 ${job.key_base64}`)),
    make("p", { class: "faint links" }, ...facts.filter(Boolean).map((fact) => make("bdi", {}, fact))),
    make("p", { class: "bad" }, make("bdi", {}, job.error ?? "")),
    ...(payload ? [make("pre", { tabindex: 0 }, payload.slice(0, PAYLOAD_SHOWN) + (payload.length > PAYLOAD_SHOWN ? " …" : ""))] : []),
    make("p", { class: "links actions" }, ...buttons));
}
