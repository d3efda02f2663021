/** A job's history: curves over its steps, and the statistics of one step. */

import { curveCards } from "./curves.js";
import { count, dataTable, duration, el, number, percent, rounded, shortRevision, stepName, withCode } from "./dom.js";
import { effectPlots, effectTable, labelOf, SUM, TOTAL, TRAINER } from "./effects.js";

/**
 * @typedef {{job: string, unit: string, steps: any[], remarks: string[], attempt?: string, may_include_evaluation?: boolean,
 *   effects?: Record<string, any>, answer_only?: boolean, isEvaluation?: boolean}} Run an entry of `runs` or `evaluations` in /v1/status
 */
/** @typedef {{recording: string, first: number, last: number}} Samples the query of /v1/samples */

/** The correlation between two rewards below which they count as conflicting. */
const CONFLICT = -0.2;

/** Build the view of a run. @param {(samples: Samples) => void} openSamples @param {(run: Run) => void} [onDraw] */
export function runView(openSamples, onDraw) {
  const title = el("h2");
  const summary = el("p", { class: "hint" });
  const jobs = el("select", { onchange: () => choose(jobs.value) });
  const jobsLabel = el("label", { class: "jobs" }, "Job ", jobs);
  const remarks = el("div", { class: "remarks" });
  const position = el("strong", { class: "position" });
  const slider = el("input", { type: "range", min: 0, oninput: () => select(Number(slider.value)),
    onkeydown: (/** @type {KeyboardEvent} */ event) => event.key === "Enter" && open() });
  const button = el("button", { type: "button", class: "primary", onclick: open }, "Open samples");
  const help = el("p", { class: "hint help" });
  const changes = el("p", { class: "hint changes" });
  const reasons = el("div", { class: "reasons" });
  const cards = curveCards({ hover: (index) => showPosition(index ?? selectedIndex()), pick });
  const effects = el("div", { class: "effects" });
  const details = el("div", { class: "step" });
  const evaluationCards = curveCards({ pick: (index, event) => {
    const entry = evaluationOf(run, runs)?.steps[index];
    evaluationCards.select(index);
    if (entry?.recording && event.pointerType === "mouse") openSamples(samplesOf(entry));
  } });
  const evaluation = el("div", { class: "evaluation" }, evaluationCards.element);
  const element = el("section", { class: "run", hidden: true },
    el("div", { class: "heading" }, el("div", {}, title, summary), jobsLabel), remarks, effects,
    el("div", { class: "stepper" }, position, slider, button), help, changes, reasons, cards.element, evaluation, details);
  /** @type {Run[]} */
  let runs = [];
  /** @type {Run} */
  let run;
  /** @type {any} */
  let recording = null;
  let chosenByUser = false;
  /** The selected step, or null to follow the latest. It is not an index, since old entries merge. @type {number|null} */
  let pinned = null;
  let shown = "";

  /** @param {any} status */
  function update(status) {
    const known = runs.map(keyOf);
    runs = runsOf(status);
    recording = status.recording;
    element.hidden = !runs.length;
    if (!runs.length) return;
    // Two active jobs take turns at being the most recent, so only a new job takes over the page.
    const newest = runs.find((each) => each.job || each.unit === "step") ?? runs[0];
    const takesOver = !chosenByUser && pinned === null && !known.includes(keyOf(newest));
    const same = run && runs.find((each) => keyOf(each) === keyOf(run));
    if (!same) pinned = null;
    run = takesOver || !same ? newest : same;
    if (String(runs.map(keyOf).sort()) !== String(known.sort())) {
      jobs.replaceChildren(...runs.map((each) => el("option", { value: keyOf(each) }, jobName(each, runs))));
    }
    if (jobs.value !== keyOf(run)) jobs.value = keyOf(run);
    jobsLabel.hidden = runs.length < 2;
    const latest = JSON.stringify([run, evaluationOf(run, runs), recording]);
    if (latest === shown) return;
    shown = latest;
    draw();
  }

  /** @param {string} key */
  function choose(key) {
    run = runs.find((each) => keyOf(each) === key) ?? run;
    chosenByUser = true;
    pinned = null;
    draw();
  }

  function draw() {
    title.textContent = jobName(run, runs);
    summary.textContent = summarize(run);
    const warnings = [...run.remarks, ...(recording?.error ? [`Samples are not being recorded: ${recording.error}`] : [])];
    remarks.replaceChildren(...warnings.map((text) => el("p", {}, ...withCode(text))));
    const scrolled = effects.firstElementChild?.scrollLeft ?? 0;
    effects.replaceChildren(...effectTable(run));
    effects.firstElementChild?.scrollTo(scrolled, 0);
    slider.max = run.steps.length - 1;
    slider.setAttribute("aria-label", run.unit === "burst" ? "Burst" : "Step");
    const marks = modelChanges(run);
    changes.replaceChildren(...(marks.length ? [el("span", { class: "mark" }), marks.slice(-3).map((mark) => mark.text).join(" ")] : []));
    const marked = run.steps.filter((entry) => entry.change).map((entry) => ({ x: (entry.first + entry.last) / 2, text: entry.change }));
    reasons.replaceChildren(...marked.map(({ text }) => el("p", {}, text)));
    cards.show(plotsOf(run).map((plot) => ({ ...plot, marks: [...marks, ...marked] })), null);
    const evaluated = evaluationOf(run, runs);
    evaluation.hidden = !evaluated;
    evaluationCards.show(evaluated ? evaluationPlots(evaluated) : [], null);
    showStep();
    onDraw?.(run);
  }

  function selectedIndex() {
    const step = pinned;
    return step === null ? run.steps.length - 1 : Math.max(0, run.steps.findLastIndex((entry) => entry.first <= step));
  }

  /** @param {number} index */
  function select(index) {
    pinned = index === run.steps.length - 1 ? null : run.steps[index].first;
    showStep();
  }

  /** A finger covers many steps, so a tap only selects. @param {number} index @param {PointerEvent} event */
  function pick(index, event) {
    select(index);
    if (event.pointerType === "mouse") open();
  }

  function open() {
    const entry = run.steps[selectedIndex()];
    if (entry.recording) openSamples(samplesOf(entry));
  }

  /** @param {number} index */
  function showPosition(index) {
    const { first, last } = run.steps[index];
    position.textContent = stepName(run.unit, first, last);
  }

  function showStep() {
    const index = selectedIndex();
    const entry = run.steps[index];
    slider.value = index;
    slider.setAttribute("aria-valuetext", stepName(run.unit, entry.first, entry.last));
    button.disabled = !entry.recording;
    help.replaceChildren(...recordingHelp(run.unit, entry, recording));
    showPosition(index);
    cards.select(index);
    const scrolled = details.firstElementChild?.scrollLeft ?? 0;
    details.replaceChildren(stepTable(run.unit, entry));
    details.firstElementChild.scrollLeft = scrolled;
  }

  /** Return the recorded entries before and after `samples`. @param {Samples} samples @returns {(Samples|undefined)[]} */
  function neighbours({ recording: id, first, last }) {
    const entries = runs.flatMap((each) => each.steps).filter((entry) => entry.recording === id).map(samplesOf);
    return [entries.findLast((entry) => entry.last < first), entries.find((entry) => entry.first > last)];
  }

  /** Choose the run and the step that `samples` come from. @param {Samples} samples */
  function reveal({ recording: id, first }) {
    const owner = runs.find((each) => each.steps.some((entry) => entry.recording === id));
    if (!owner) return;
    chosenByUser = true;
    if (owner === evaluationOf(run, runs)) return; // Its curves are shown with those of the training.
    choose(keyOf(owner));
    select(Math.max(0, run.steps.findLastIndex((entry) => entry.first <= first)));
  }

  return { element, update, neighbours, reveal };
}

/** Return the runs that have something to show. @param {any} status @returns {Run[]} */
export function runsOf(status) {
  const evaluations = (status.evaluations ?? []).map((/** @type {Run} */ run) => ({ ...run, isEvaluation: true }));
  return [...status.runs ?? [], ...evaluations].filter((/** @type {Run} */ run) => run.steps.length);
}

/** @param {any} entry @returns {Samples} */
function samplesOf({ recording, first, last }) {
  return { recording, first, last };
}

/** @param {Run} run */
function keyOf(run) {
  return [`${run.unit} ${run.job}`, run.attempt, run.isEvaluation && "evaluation"].filter(Boolean).join("\t");
}

/** Return the evaluation of a training run. @param {Run} run @param {Run[]} runs */
function evaluationOf(run, runs) {
  return runs.find((other) => other !== run && keyOf(other) === keyOf({ ...run, isEvaluation: true }));
}

/** @param {Run} run @param {Run[]} runs */
function jobName(run, runs) {
  const name = run.job || (run.attempt ? `Job ${run.attempt}` : "Unnamed callers");
  const namesakes = runs.filter((other) => other.job === run.job);
  const details = [
    run.job && namesakes.some((other) => other.attempt !== run.attempt) && run.attempt,
    namesakes.some((other) => other.unit !== run.unit) && `${run.unit}s`,
    run.isEvaluation && "evaluation",
  ].filter(Boolean);
  return details.length ? `${name} (${details.join(", ")})` : name;
}

/** @param {any[]} steps @param {(entry: any) => number} value */
function sum(steps, value) {
  return steps.reduce((total, entry) => total + value(entry), 0);
}

/** @param {Run} run */
function summarize({ unit, steps, may_include_evaluation }) {
  const ended = new Date(1000 * steps[steps.length - 1].ended_at).toLocaleString("en-GB", { dateStyle: "medium", timeStyle: "medium" });
  const parts = [count(sum(steps, (entry) => entry.n_steps), unit), count(sum(steps, (entry) => entry.n_samples), "sample"), `last result ${ended}`];
  if (unit === "burst") parts.push("the calls name no step, so a pause between them starts a new burst");
  if (may_include_evaluation) parts.push("evaluation may be included; mark its data with reward_phase to separate it");
  return parts.join(" · ");
}

/** Return the names in each entry's `key`, the totals first. @param {any[]} steps @param {...string} keys */
function namesIn(steps, ...keys) {
  const names = new Set(steps.flatMap((entry) => keys.flatMap((key) => Object.keys(entry[key]))));
  const rank = (/** @type {string} */ name) => [TOTAL, TRAINER, SUM].indexOf(name);
  return [...names].sort((a, b) => rank(b) - rank(a));
}

/** @param {Run} run @returns {import("./curves.js").Plot[]} */
function plotsOf({ unit, steps }) {
  const column = (/** @type {(entry: any) => number|null|undefined} */ value) => steps.map((entry) => value(entry) ?? NaN);
  const single = (/** @type {(entry: any) => number} */ value) => [{ label: "", color: 0, values: column(value) }];
  const names = namesIn(steps, "rewards", "n_failed_by_reward");
  const titles = new Map([[SUM, "Total reward"], [TRAINER, "Trainer's own reward"], [TOTAL, "Service's total"]]);
  const rewards = namesIn(steps, "rewards").map((name, i) => ({
    title: titles.get(name) ?? name,
    curves: [{ label: "", color: names.indexOf(name), values: column((entry) => entry.rewards[name]?.mean), spread: column((entry) => entry.rewards[name]?.std) }],
    note: i ? "" : `Mean and standard deviation by ${unit}.`,
    wide: !i,
  }));
  const flat = namesIn(steps, "flat_groups").map((name) => (
    { label: names.length > 1 ? labelOf(name) : "", color: Math.max(0, names.indexOf(name)), values: column((entry) => entry.flat_groups[name]) }));
  const failing = names.filter((name) => name !== TOTAL && steps.some((entry) => entry.n_failed_by_reward[name])).map((name) => (
    { label: name, color: names.indexOf(name), values: column((entry) => (entry.n_failed_by_reward[name] ?? 0) / entry.n_steps) }));
  const waited = sum(steps, (entry) => entry.waited_s * entry.n_steps);
  const elapsed = steps[steps.length - 1].ended_at - steps[0].started_at;
  // Steps that overlap, as in asynchronous training, count the same seconds more than once.
  const share = steps.length > 1 && waited <= elapsed ? `, ${percent(waited / elapsed)} of the run` : "";
  return [
    ...rewards.slice(0, 1),
    { title: "Response length", curves: single((entry) => entry.length), top: 0, note: "Mean, in characters." },
    ...rewards.slice(1),
    ...effectPlots(steps, (name) => Math.max(0, names.indexOf(name))),
    ...(flat.length ? [{ title: "Groups without variance", curves: flat, format: percent, top: 1, note: "All responses to the prompt got the same reward." }] : []),
    { title: `Failures per ${unit}`, top: 1,
      curves: [{ label: failing.length ? "samples" : "", color: 0, values: column((entry) => entry.n_failed / entry.n_steps) }, ...failing],
      note: `${count(sum(steps, (entry) => entry.n_failed), "sample")} failed in all.` },
    { title: `Waiting time per ${unit}`, curves: single((entry) => entry.waited_s), format: duration, top: 0,
      note: `A call was in flight for ${duration(waited)}${share}.` },
  ].map((plot) => ({ ...plot, axis: unit, xs: steps.map((entry) => (entry.first + entry.last) / 2) }));
}

/** Return the reward and the length in evaluation, to show beside training. @param {Run} run */
function evaluationPlots(run) {
  const names = run.steps.map((entry) => `${stepName(run.unit, entry.first, entry.last)}, ${count(entry.n_samples, "sample")}`);
  return plotsOf(run).slice(0, 2).map((plot) => ({ ...plot, title: `${plot.title} in evaluation`, names }));
}

/** @param {Run} run */
function modelChanges({ unit, steps }) {
  return steps.flatMap((entry, i) => {
    if (!entry.model_changed) return [];
    const models = Object.entries(entry.models).filter(([name, model]) => steps[i - 1]?.models[name] !== model);
    const to = [...new Set(models.map(([, model]) => shortRevision(model)))].join(", ");
    const text = `The model changed${to && ` to ${to}`} in ${stepName(unit, entry.first, entry.last).toLowerCase()}.`;
    return [{ x: (entry.first + entry.last) / 2, text }];
  });
}

/** @param {string} unit @param {any} entry @param {any} recording */
function recordingHelp(unit, entry, recording) {
  if (entry.recording) {
    const size = recording?.folder ? ` Recorded in ${recording.folder}: ${number(recording.job_mib[entry.recording], 1)} of ${number(recording.max_mib)} MiB.` : "";
    return [`Choose a ${unit} on a curve or with the slider to read its samples.${size}`];
  }
  if (recording?.isReport) return [`This page has samples of other ${unit}s only.`];
  if (recording) return [`No samples are recorded for this ${unit}.`];
  return [`To read a ${unit}'s samples, start the service with `, el("code", {}, "--recording.folder FOLDER"),
    ", or set ", el("code", {}, "recording.folder"), " in its config."];
}

/** @param {string} unit @param {any} entry */
function stepTable(unit, entry) {
  const heads = ["Reward", "Mean", "Std. dev.", "At maximum", "Flat groups", "Failed", "Length correlation", "Repetition correlation", "Conflicts with", "Model"];
  const rows = namesIn([entry], "rewards", "n_failed_by_reward").map((name) => {
    const stats = entry.rewards[name] ?? {};
    const against = Object.entries(stats.agrees ?? {}).filter(([, r]) => r < CONFLICT).map(([other]) => labelOf(other));
    return [labelOf(name), rounded(stats.mean), rounded(stats.std), percent(stats.saturated), percent(entry.flat_groups[name]),
      number(entry.n_failed_by_reward[name] ?? (name === TOTAL ? entry.n_failed : 0)), number(stats.by_length, 2), number(stats.by_repetition, 2),
      against.join(", ") || "–", shortRevision(entry.models[name] ?? "–")];
  });
  return dataTable(`${stepName(unit, entry.first, entry.last)}: ${count(entry.n_samples, "sample")}`, heads, rows);
}
