/** Explore page: a scored file or a run's recorded samples, read and summarized in the browser. */

import { download } from "./api.js";
import { curveCards } from "./curves.js";
import { count, el, errorText, number, percent, stepName } from "./dom.js";
import { findRefusal } from "./formats.js";
import { groupList } from "./groups.js";
import { OTHER, readTable, stepOf } from "./rows.js";
import { flatGroups } from "./statistics.js";
import { agreementLine, drawDistributions, extremes } from "./summary.js";
import { rowsByStep, trendPlots } from "./trends.js";

/** @typedef {import("./rows.js").Table} Table */
/** @typedef {import("./groups.js").Compare} Compare */

const FLAT = "groups without variance";
const FAILED = "rows with an error";
const UNSCORED = "rows without a reward";

/**
 * Build the Explore page inside `page`.
 * @param {HTMLElement} page
 * @param {Compare} compare opens the Compare page
 * @param {() => void} openedFile called when a file replaces what the page shows
 */
export function explorePage(page, compare, openedFile) {
  const input = el("input", { type: "file", id: "file" });
  const links = el("div", { class: "links" });
  const message = el("p", { class: "message", role: "alert" });
  const meter = el("progress", { max: 1, value: 0, hidden: true, "aria-label": "Reading the file" });
  const view = el("div", {});
  const drop = el("label", { class: "drop", for: "file" },
    el("strong", {}, "Drop a scored file here"),
    el("span", { class: "hint" }, "A recording, JSONL from the score, rescore or annotate command, or any rows with rewards. The file is not uploaded."),
    input);
  page.append(drop, links, meter, message, view);
  input.onchange = () => {
    const file = input.files?.[0];
    input.value = ""; // Otherwise, choosing the same name again is no change.
    if (file) openFile(file);
  };
  drop.ondragover = (/** @type {DragEvent} */ event) => { event.preventDefault(); drop.classList.add("over"); };
  drop.ondragleave = () => drop.classList.remove("over");
  drop.ondrop = (/** @type {DragEvent} */ event) => {
    event.preventDefault();
    drop.classList.remove("over");
    const file = event.dataTransfer?.files[0];
    if (file) openFile(file);
  };
  let nReads = 0;
  /** The query of the samples that are shown or on their way. */
  let shownQuery = "";

  /** @param {File} file */
  function openFile(file) {
    shownQuery = "";
    links.replaceChildren();
    if (drop.previousSibling) page.prepend(drop);
    openedFile();
    void read(Promise.resolve(file), () => file.name, "No row of this file has a reward. Expected a number, or a list with one number per response.");
  }

  /** Show recorded samples. @param {string} query that of /v1/samples @param {HTMLElement[]} navigation */
  function openSamples(query, navigation) {
    if (query === shownQuery) return;
    shownQuery = query;
    drop.classList.add("small");
    page.append(drop);
    const focused = links.querySelector(":focus")?.textContent;
    links.replaceChildren(...navigation);
    navigation.find((link) => link.textContent === focused)?.focus();
    void read(download(`v1/samples?${query}`), samplesTitle, "The recording has no samples here. They may not be written yet, or were removed to keep it within its size.");
  }

  /** @param {Promise<Blob>} source @param {(table: Table) => string} title @param {string} ifEmpty */
  async function read(source, title, ifEmpty) {
    const mine = ++nReads;
    message.textContent = "";
    view.replaceChildren();
    meter.value = 0;
    meter.hidden = false;
    try {
      const blob = await source;
      const isFile = blob instanceof File;
      const refusal = isFile && await findRefusal(blob);
      if (mine !== nReads) return;
      if (refusal) {
        message.append(refusal.reason, el("br"), el("code", {}, refusal.command));
        meter.hidden = true;
        return;
      }
      const table = await readTable(blob, (share) => { meter.value = share; });
      if (mine !== nReads) return;
      if (!isFile) table.numbering = null;
      if (!table.columns.size) throw new Error(ifEmpty);
      drop.classList.add("small");
      show(view, title(table), table, compare);
    } catch (error) {
      if (mine !== nReads) return;
      message.textContent = errorText(error);
      shownQuery = "";
    }
    meter.hidden = true;
  }

  /** Have the next `openSamples` ask the service again. */
  function forgetSamples() {
    shownQuery = "";
  }

  /** Remove recorded samples from the page. A file stays. */
  function closeSamples() {
    forgetSamples();
    if (!links.hasChildNodes()) return;
    nReads++;
    meter.hidden = true;
    message.textContent = "";
    links.replaceChildren();
    view.replaceChildren();
  }

  return { openSamples, forgetSamples, closeSamples };
}

/** @param {Table} table */
function samplesTitle(table) {
  const steps = rowsByStep(table, [...table.rows.keys()]).map(([step]) => step);
  const [row] = table.rows;
  return `${row.job || "Unnamed callers"}${row.phase === "eval" ? " (evaluation)" : ""} · ${stepName(stepOf(row)?.unit ?? "step", steps[0], steps.at(-1))}`;
}

/** @param {HTMLElement} view @param {string} title @param {Table} table @param {Compare} compare */
function show(view, title, table, compare) {
  const { rows } = table;
  const names = [...table.columns.keys()];
  const scored = ["reward", ...names].find((name) => table.columns.get(name)?.some(Number.isFinite)) ?? names[0];
  const rival = [OTHER, ...names].find((name) => table.columns.has(name) && name !== scored && !table.components.has(name));
  const unit = rows.map(stepOf).find(Boolean)?.unit;
  const runOf = (/** @type {any} */ row) => [row.job, row.run, row.selection].filter(Boolean).join(" · ") || "Unnamed callers";
  const reasonsOf = (/** @type {any} */ row) => [row.kept ?? []].flat().map(String);
  const runs = unit ? [...new Set(rows.filter((row, i) => stepOf(row) || !table.failed.has(i)).map(runOf))] : [];
  const reasons = [...new Set(rows.flatMap(reasonsOf))].sort();
  const allSteps = rowsByStep(table, [...rows.keys()]).map(([number]) => String(number));
  const first = chooser("Reward", names, scored);
  const second = chooser("Compare with", names, rival, "nothing");
  const run = chooser("Run", runs, runs[0]);
  const step = chooser(unit === "burst" ? "Burst" : "Step", allSteps, "", "all");
  const kept = chooser("Kept as", reasons, "", "any");
  const listed = chooser("Show", [FLAT, ...(table.failed.size ? [FAILED] : []), ...(table.unscored.size ? [UNSCORED] : [])], "", "everything");
  listed.label.hidden = false;
  const listButton = (/** @type {string} */ choice, /** @type {string} */ text) =>
    el("button", { type: "button", class: "link", onclick: () => { listed.select.value = choice; draw(); } }, text);
  /** @type {[number, number[]][]} */
  let steps = [];
  const trends = curveCards({ pick: (index) => { step.select.value = String(steps[index][0]); draw(); } });
  const body = el("div", {});
  view.replaceChildren(
    el("h2", { class: "name" }, title),
    el("p", { class: "hint" }, `${count(rows.length, "row")}, ${count(table.row.length, "response")}`,
      ...(table.failed.size ? [", ", listButton(FAILED, `${count(table.failed.size, "row")} with an error`)] : []),
      ...(table.unscored.size ? [", ", listButton(UNSCORED, `${count(table.unscored.size, "row")} without a reward`)] : []),
      reasons.length > 0 && ". A recording favours the extremes; the groups kept as random are the typical ones."),
    el("div", { class: "row filters", onchange: draw }, ...[first, second, run, step, kept, listed].map((each) => each.label)),
    trends.element, body);
  draw();

  function draw() {
    const chosen = [...new Set([first.select.value, second.select.value])].filter(Boolean);
    const columns = chosen.map((name) => ({ name, values: /** @type {Float64Array} */ (table.columns.get(name)) }));
    // A failed line that names no run is listed with each.
    const isOfRun = (/** @type {any} */ row) => runs.length < 2 || runOf(row) === run.select.value || !runs.includes(runOf(row));
    const matching = [...rows.keys()].filter((i) => isOfRun(rows[i]) && (!kept.select.value || reasonsOf(rows[i]).includes(kept.select.value)));
    steps = rowsByStep(table, matching);
    const at = steps.findIndex(([number]) => String(number) === step.select.value);
    const indices = step.select.value ? (steps[at]?.[1] ?? []) : matching;
    trends.show(unit && steps.length > 1 ? trendPlots(table, unit, steps, columns) : [], at < 0 ? null : at);

    const { compared, flat } = flatGroups(table, indices, columns[0].values);
    const variance = el("p", { class: "variance" }, ...(compared.length
      ? [listButton(FLAT, `${number(flat.length)} of ${count(compared.length, "group")} without variance`),
        ` in ${columns[0].name} (${percent(flat.length / compared.length, 1)}). Only groups with several rewards count.`]
      : [`No prompt has several values of ${columns[0].name}, so there is no variance within groups to count.`]));
    if (listed.select.value) {
      const firstRows = new Set(flat.map(([item]) => table.group[table.row[item]]));
      /** @type {Record<string, (row: number) => boolean>} */
      const tests = { [FLAT]: (row) => firstRows.has(table.group[row]), [FAILED]: (row) => table.failed.has(row), [UNSCORED]: (row) => table.unscored.has(row) };
      body.replaceChildren(variance, groupList(table, indices.filter(tests[listed.select.value]), columns, compare, "File order"));
      return;
    }

    const narrowed = columns.map(({ name, values }) => {
      const within = new Float64Array(values.length).fill(NaN);
      for (const row of indices) for (const item of table.items(row)) within[item] = values[item];
      return { name, values: within };
    });
    const distributions = el("div", { class: "charts" });
    const groups = groupList(table, indices, columns, compare);
    const agreement = agreementLine(table, narrowed);
    body.replaceChildren(variance, ...(unit ? [agreement, groups, distributions] : [distributions, agreement, ...extremes(table, narrowed, compare), groups]));
    drawDistributions(distributions, table, narrowed[0]);
  }
}

/**
 * Build a labelled menu, which is hidden if there is nothing to choose.
 * @param {string} text @param {string[]} values @param {string} [chosen] @param {string} [none] the name of the empty choice
 */
function chooser(text, values, chosen, none) {
  const select = el("select", { "aria-label": text }, none && el("option", { value: "" }, none));
  for (const value of values) select.append(el("option", { value, selected: value === chosen }, value));
  return { select, label: el("label", { hidden: values.length < 2 }, `${text} `, select) };
}
