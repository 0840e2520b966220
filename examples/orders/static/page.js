import { subscribe } from "./broky.js"; // run.py copies it from /v1/broky.js of a node

const $ = (selector, parent = document) => parent.querySelector(selector);
const create = (template) => $(template).content.firstElementChild.cloneNode(true);
const showError = (error) => ($("#error").textContent = error.message);
const readCluster = async () => (await fetch("cluster.json", { cache: "no-store" })).json();
addEventListener("unhandledrejection", (event) => showError(event.reason));

sessionStorage.session ??= crypto.randomUUID();
const { customer } = await post("login");
const { servers } = await readCluster();
const token = async () => (await post("login")).token;
const pattern = `order.${customer}.*`;

subscribe(pattern, {
  servers,
  token,
  partitions: customer,
  from: "latest", // the stored steps, and then each new one
  onMessage: showStep,
  onReset: () => $("#orders").replaceChildren(),
  onState: (state) => showBadge($("#state"), state),
  onGap: () => showError(new Error("The cluster has lost messages, so orders can be missing.")),
  onError: showError,
});

for (const button of document.querySelectorAll("[data-item]")) button.onclick = () => act(`order/${button.dataset.item}`);
$("#pattern").textContent = pattern;
$("#read-all").onclick = () => {
  const onError = (error) => ($("#refusal").textContent = `${error.code}: ${error.message}`);
  subscribe("order.*", { servers, token, onMessage: showStep, onError });
};
showProcesses();

async function act(path) {
  await post(path);
  $("#error").textContent = "";
}

async function post(path) {
  const response = await fetch(path, { method: "POST", headers: { "X-Session": sessionStorage.session } });
  const answer = await response.json();
  if (!response.ok) throw new Error(answer.error);
  return answer;
}

function showStep({ key, payload, offset, time_ms }) {
  const [, , number, name] = key.split(".");
  const order = document.getElementById(number) ?? addOrder(number);
  const step = create("#step");
  Object.assign(step.dataset, { state: name.split("-")[0], offset });
  $("span", step).textContent = name === "placed" ? "Ordered" : payload;
  $("time", step).textContent = new Date(time_ms).toLocaleTimeString();
  $("ol", order).replaceChildren(...[...$("ol", order).children, step].sort(byOffset));
  if (name === "placed") {
    $("h3", order).textContent = payload;
    order.dataset.offset = offset;
    $("#orders").replaceChildren(...[...$("#orders").children].sort(byOffset).reverse());
  }
  const state = ["collected", "ready", "paid", "failed"].find((it) => $(`li[data-state=${it}]`, order)) ?? "paying";
  showBadge($(".badge", order), state);
  $("button", order).hidden = state !== "ready";
}

// All steps of a customer have one partition, so their offsets give their order.
function byOffset(a, b) {
  return Number(BigInt(a.dataset.offset ?? 0) - BigInt(b.dataset.offset ?? 0));
}

function addOrder(number) {
  const order = Object.assign(create("#order"), { id: number });
  $("small", order).textContent = `#${number}`;
  $("button", order).onclick = () => act(`collect/${number}`);
  return $("#orders").appendChild(order);
}

function showBadge(badge, state) {
  badge.textContent = badge.dataset.state = state;
}

async function showProcesses() {
  const { pids } = await readCluster().catch(() => ({ pids: {} }));
  for (const row of [...$("#processes").children]) if (!(row.id in pids)) row.remove();
  for (const [name, pid] of Object.entries(pids)) {
    const row = document.getElementById(name) ?? $("#processes").appendChild(Object.assign(create("#process"), { id: name }));
    const text = pid ? `kill -9 ${pid}` : "dead";
    if ($("code", row).textContent === text) continue; // keeps selected text
    row.dataset.state = pid ? "live" : "dead";
    $("b", row).textContent = name;
    $("code", row).textContent = text;
  }
  setTimeout(showProcesses, 500);
}
