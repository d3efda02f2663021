/** Live page: polls /v1/status, and shows the run, its GPU use and the service's present load. */

import { request } from "./api.js";
import { dataTable, duration, el, errorText, number, percent } from "./dom.js";
import { runView } from "./run.js";
import { usageView } from "./usage.js";

const POLL_INTERVAL_MS = 2000;
/** How long a status may take before the figures count as old. */
const LATE_AFTER_MS = 5000;
const MIN_SAMPLE_GAP_S = 0.5;

/**
 * Build the Live page inside `page`; `watch` starts and stops polling.
 * @param {HTMLElement} page
 * @param {(samples: import("./run.js").Samples) => void} openSamples
 */
export function livePage(page, openSamples) {
  const message = el("p", { class: "message", role: "alert" });
  const noRun = el("p", { class: "empty", hidden: true }, "No run yet. Curves of the rewards appear here when a trainer calls this service.");
  const run = runView(openSamples);
  const usage = usageView();
  const tiles = el("div", { class: "tiles" });
  const errors = el("div", { class: "errors" });
  const service = el("section", { hidden: true }, el("h2", {}, "Service"), tiles, errors);
  page.append(message, noRun, run.element, usage.element, service);
  /** @type {any} */
  let before = null;
  /** @type {number|undefined} */
  let timer;
  let isPolling = false;
  let updatedAt = "";

  async function poll() {
    if (isPolling) return;
    isPolling = true;
    await refresh();
    isPolling = false;
  }

  async function refresh() {
    const late = setTimeout(() => markStale("The service is not answering."), LATE_AFTER_MS);
    const now = await request("v1/status").catch((error) => {
      if (error.code === "unauthorized") clear();
      markStale(errorText(error));
    });
    clearTimeout(late);
    if (!now) return;
    page.classList.remove("stale");
    updatedAt = new Date().toLocaleTimeString("en-GB");
    update(now);
  }

  /** Hide the figures, which were loaded with a key that the page no longer has. */
  function clear() {
    run.update({});
    usage.update({});
    noRun.hidden = true;
    service.hidden = true;
    updatedAt = "";
  }

  /** @param {string} reason */
  function markStale(reason) {
    message.textContent = updatedAt ? `These figures are from ${updatedAt}. ${reason}` : reason;
    page.classList.add("stale");
    before = null;
  }

  /** Fetch the runs, and choose the one that `samples` come from. @param {import("./run.js").Samples} samples */
  async function follow(samples) {
    await refresh();
    run.reveal(samples);
  }

  /** @param {any} now */
  function update(now) {
    const asleep = now.queue?.asleep ? "The service is in sleep mode. Requests are queued until it wakes up." : "";
    message.textContent = now.status === "RUNNING" ? asleep : `${now.status} ${now.message}`;
    run.update(now);
    noRun.hidden = !run.element.hidden;
    usage.update(now.usage ?? {});
    if (before && Math.abs(now.at - before.at) < MIN_SAMPLE_GAP_S) return; // Too soon after the last sample to compute rates.
    const hasModel = now.deployments.some((/** @type {any} */ each) => each.name === "Replica");
    tiles.replaceChildren(...(hasModel ? figures(now, before && rates(before, now)).map(tile) : []));
    errors.replaceChildren(errorTable(now.totals?.errors ?? {}));
    service.hidden = false;
    before = now;
  }

  /** @param {boolean} on */
  function watch(on) {
    clearInterval(timer);
    timer = undefined;
    if (!on) return;
    void poll();
    timer = setInterval(() => { if (!document.hidden) void poll(); }, POLL_INTERVAL_MS);
  }

  return { watch, follow, neighbours: run.neighbours };
}

/** @param {any} before @param {any} now */
function rates(before, now) {
  const [old, fresh] = [before.totals, now.totals];
  const seconds = now.at - before.at;
  if (!old || !fresh || fresh.batches < old.batches || seconds <= 0) return null;
  const batches = fresh.batches - old.batches;
  const tokens = fresh.tokens - old.tokens;
  return {
    items: (fresh.items - old.items) / seconds,
    tokens: tokens / seconds,
    fill: (fresh.fill - old.fill) / batches,
    saved: (fresh.saved_tokens - old.saved_tokens) / tokens,
  };
}

/** @param {any} now @param {ReturnType<typeof rates>} done @returns {[string, string, string][]} */
function figures(now, done) {
  const { queue, totals, prompts } = now;
  const replicas = now.deployments.find((/** @type {any} */ d) => d.name === "Replica")?.replicas ?? {};
  const steady = now.standby_model ? "the next request starts one" : "all running";
  const others = Object.entries(replicas).filter(([state]) => state !== "RUNNING");
  const quantiles = totals?.latency_s?.quantiles ?? {};
  return [
    ["Replicas", number(replicas.RUNNING ?? 0),
      others.map(([state, n]) => `${n} ${state.toLowerCase()}`).join(", ") || steady],
    ["Chats per second", number(done?.items ?? NaN, 1), `${number(totals?.items ?? NaN)} since startup`],
    ["Tokens per second", number(done?.tokens ?? NaN), `${number(totals?.tokens ?? NaN)} since startup`],
    ["Queued chats", number(queue?.queued_items ?? NaN), `${number(queue?.queued_tokens ?? NaN)} tokens, oldest ${duration(queue?.oldest_s ?? NaN)}`],
    ["Batch latency p50", duration(quantiles["0.5"] ?? NaN), `p95 ${duration(quantiles["0.95"] ?? NaN)}, p99 ${duration(quantiles["0.99"] ?? NaN)}`],
    ["Token budget used", percent(done?.fill ?? NaN), `${percent(totals?.fill / totals?.batches)} since startup`],
    ["Saved by prefix sharing", percent(done?.saved ?? NaN), `${percent(totals?.saved_tokens / totals?.tokens)} since startup`],
    ["Cached prefixes", number(prompts?.prompts ?? NaN), `${percent(prompts?.hits / (prompts?.hits + prompts?.misses))} prefix cache hit rate`],
  ];
}

/** @param {[string, string, string]} texts */
function tile([name, value, more]) {
  return el("div", { class: "tile" },
    el("span", { class: "hint" }, name), el("strong", {}, value), el("span", { class: "hint" }, more));
}

/** @param {Record<string, number>} errors */
function errorTable(errors) {
  const rows = Object.entries(errors).sort(([, a], [, b]) => b - a);
  if (!rows.length) return el("p", { class: "hint" }, "No errors since startup.");
  return dataTable("Errors since startup", ["Code", "Count"], rows.map(([code, n]) => [code, number(n)]));
}
