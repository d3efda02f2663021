/** Curves over the steps of a recording, and of a second opinion on it. */

import { percent, stepName } from "./dom.js";
import { stepOf } from "./rows.js";
import { groups as groupsOf, meanAndSpread, pairAgreement } from "./statistics.js";

/** @typedef {import("./rows.js").Table} Table */

/** Group the rows at `indices` by step, in ascending order. @param {Table} table @param {number[]} indices @returns {[number, number[]][]} */
export function rowsByStep(table, indices) {
  /** @type {Map<number, number[]>} */
  const steps = new Map();
  for (const index of indices) {
    const step = stepOf(table.rows[index])?.number;
    if (step === undefined) continue;
    if (!steps.has(step)) steps.set(step, []);
    steps.get(step)?.push(index);
  }
  return [...steps].sort(([a], [b]) => a - b);
}

/**
 * @param {Table} table
 * @param {string} unit
 * @param {[number, number[]][]} steps
 * @param {import("./groups.js").Column[]} columns
 * @returns {import("./curves.js").Plot[]}
 */
export function trendPlots(table, unit, steps, columns) {
  const groups = steps.map(([, rows]) => groupsOf(table, rows.flatMap(table.items)));
  const curve = (/** @type {Float64Array} */ values, /** @type {number} */ color) => {
    const moments = groups.map((step) => meanAndSpread(Float64Array.from(step.flat(), (item) => values[item]).filter(Number.isFinite)));
    return { label: "", color, values: moments.map(({ mean }) => mean), spread: moments.map(({ spread }) => spread) };
  };
  const [first, second] = columns;
  const agreement = second && {
    title: "Agreement", format: percent, top: 1, wide: true,
    curves: [{ label: "", color: 2, values: groups.map((step) => pairAgreement(step, first.values, second.values).share) }],
    note: `Pairs in a group that both rewards order alike, without ties; chance is 50%. Choose a ${unit} to read it.`,
  };
  return [
    ...(agreement ? [agreement] : []),
    { title: "Response length", curves: [{ ...curve(table.length, 0), spread: undefined }], top: 0, note: "Mean, in characters." },
    ...columns.map(({ name, values }, i) => ({ title: name, curves: [curve(values, i)], note: "Mean and standard deviation of these rows." })),
  ].map((plot) => ({ ...plot, axis: unit, xs: steps.map(([step]) => step), names: steps.map(([step]) => stepName(unit, step)) }));
}
