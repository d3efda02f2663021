/** Entry point of the page that `reward-cluster report` writes. Its data is in the page. */

import { byId, el } from "./dom.js";
import { labelOf, TOTAL } from "./effects.js";
import { groupList } from "./groups.js";
import { stepOf, tableOf } from "./rows.js";
import { runView } from "./run.js";

/** @typedef {import("./run.js").Samples} Samples */

const report = JSON.parse(byId("report").textContent);
const rows = report.samples.map((/** @type {any} */ { separated, ...row }) => ({ ...row, responses: separated ?? row.responses }));
const samples = el("div", { id: "samples" });
/** @type {Samples[]} */
let allSteps = [];
const view = runView((step) => {
  showSamples([step]);
  samples.scrollIntoView();
}, (run) => {
  allSteps = run.steps;
  showSamples(allSteps);
});

/** @param {Samples[]} steps */
function showSamples(steps) {
  const table = tableOf(rows.filter((/** @type {any} */ row) => {
    const number = stepOf(row)?.number ?? NaN;
    return steps.some(({ recording, first, last }) => recording === row.run && first <= number && number <= last);
  }));
  const values = table.columns.get("reward");
  samples.hidden = !values;
  if (!values) return;
  samples.replaceChildren(
    el("h2", {}, "Best and worst samples"),
    el("p", { class: "hint" }, "By the service's total, from evenly spaced steps. Long texts are shortened; the folder has them whole. ",
      steps !== allSteps && el("button", { type: "button", class: "link", onclick: () => showSamples(allSteps) }, "Show all steps")),
    groupList(table, [...table.rows.keys()], [{ name: labelOf(TOTAL), values }], null));
}

byId("folder").textContent = report.folder;
const problems = report.problems.map((/** @type {string} */ text) => el("p", {}, text));
byId("main").append(el("div", { class: "remarks" }, ...problems), view.element, samples);
view.update({ ...report, recording: { isReport: true } });
