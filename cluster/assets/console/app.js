/** Entry point: page tabs, the URL fragment, model information and the API key. */

import { request, useKey } from "./api.js";
import { comparePage } from "./compare.js";
import { byId, el, errorText, shortRevision } from "./dom.js";
import { explorePage } from "./explore.js";
import { livePage } from "./live.js";
import { runsOf } from "./run.js";

/** @typedef {import("./run.js").Samples} Samples */

const PAGE_NAMES = ["live", "explore", "compare"];
const MODEL_POLL_INTERVAL_MS = 10_000;
/** How long the first page waits to learn whether the service has a run. */
const FIRST_PAGE_WAIT_MS = 1500;

const compare = comparePage(byId("compare"), (body) => {
  history.replaceState(null, "", body ? `#compare=${body}` : "#compare");
});
const live = livePage(byId("live"), (samples) => {
  explore.forgetSamples(); // The step may have gone on since it was last opened.
  location.hash = linkTo(samples);
});
const explore = explorePage(byId("explore"), (comparison) => {
  compare.show(comparison);
  location.hash = "#compare";
}, () => history.replaceState(null, "", "#explore"));
let isInUse = false;

/** @param {string} name */
function open(name) {
  for (const each of PAGE_NAMES) {
    const tab = byId(`tab-${each}`);
    tab.setAttribute("aria-selected", String(each === name));
    tab.tabIndex = each === name ? 0 : -1;
    byId(each).hidden = each !== name;
  }
  live.watch(name === "live");
}

/** @param {Samples} samples */
function linkTo({ recording, first, last }) {
  return `#explore=${new URLSearchParams({ recording, first: String(first), last: String(last) })}`;
}

/** @param {string} query */
async function openSamples(query) {
  const { recording = "", first, last } = Object.fromEntries(new URLSearchParams(query));
  const samples = { recording, first: Number(first), last: Number(last) };
  const links = [el("a", {}, "← Earlier"), el("a", {}, "Later →")];
  const back = el("a", { href: "#live" }, "Back to the run");
  linkNeighbours(links, samples);
  explore.openSamples(linkTo(samples).slice("#explore=".length), [back, ...links]);
  await live.follow(samples); // After a reload, Live knows no run yet.
  linkNeighbours(links, samples);
}

/** @param {HTMLAnchorElement[]} links those to the earlier and the later samples @param {Samples} samples */
function linkNeighbours(links, samples) {
  for (const [at, neighbour] of live.neighbours(samples).entries()) {
    links[at].hidden = !neighbour;
    if (neighbour) links[at].href = linkTo(neighbour);
  }
}

/** Open the page named in the URL fragment. */
function openFromUrl() {
  const [, name, body] = /^#(\w+)(?:=(.*))?$/.exec(location.hash) ?? [];
  if (name === "main" && document.querySelector("[role=tabpanel]:not([hidden])")) return; // The skip link.
  if (!PAGE_NAMES.includes(name)) return void openFirstPage();
  if (name === "compare" && body) compare.restore(body);
  if (name === "explore" && body) void openSamples(body);
  const leavesFocus = !byId(name).contains(document.activeElement) && byId("main").contains(document.activeElement);
  open(name);
  if (leavesFocus) {
    byId("main").focus({ preventScroll: true });
    scrollTo(0, 0);
  }
}

/** Open the run if the service has one, and Compare otherwise. A page that is in use stays. */
async function openFirstPage() {
  const { hash } = location;
  const choose = (/** @type {string} */ name) => location.hash === hash && !isInUse && open(name);
  const timer = setTimeout(() => byId("live").hidden && choose("compare"), FIRST_PAGE_WAIT_MS);
  const status = await request("v1/status").catch(() => null);
  clearTimeout(timer);
  if (status && runsOf(status).length) choose("live");
  else if (byId("live").hidden) choose("compare");
}

async function showModel() {
  const label = byId("model");
  try {
    const info = await request("v1/model");
    label.textContent = `${info.model} at ${shortRevision(info.revision)} · ${info.numerics} · ${info.device}`;
    label.title = `${info.revision}, ${info.architecture}, ${info.dtype}, up to ${info.max_tokens} tokens`;
    label.classList.remove("failed");
  } catch (error) {
    label.textContent = errorText(error);
    label.classList.add("failed");
  }
}

for (const [at, name] of PAGE_NAMES.entries()) {
  const tab = byId(`tab-${name}`);
  tab.onclick = () => {
    history.replaceState(null, "", `#${name}`);
    open(name);
  };
  tab.onkeydown = (/** @type {KeyboardEvent} */ event) => {
    const step = { ArrowRight: 1, ArrowLeft: -1 }[event.key];
    if (!step) return;
    const next = byId(`tab-${PAGE_NAMES[(at + step + PAGE_NAMES.length) % PAGE_NAMES.length]}`);
    next.click();
    next.focus();
  };
}
byId("compare").addEventListener("focusin", () => { isInUse = true; });
byId("key-form").onsubmit = (/** @type {Event} */ event) => event.preventDefault();
byId("key").oninput = () => {
  useKey(byId("key").value.trim());
  void showModel();
  compare.clearMessage();
  explore.closeSamples();
  if (!location.hash.startsWith("#compare")) openFromUrl(); // Compare would lose its edits.
};
addEventListener("hashchange", () => {
  isInUse = false;
  openFromUrl();
});
openFromUrl();
void showModel();
setInterval(showModel, MODEL_POLL_INTERVAL_MS);
