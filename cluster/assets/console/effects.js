/** What each reward teaches: its influence, its agreement and its clipped share. */

import { count, dataTable, el, number, percent, shortRevision } from "./dom.js";

// These names are those of cluster/rewards/effect.py.
export const TOTAL = "reward";
export const TRAINER = "@trainer";
export const SUM = "@sum";
const LABELS = new Map([[TRAINER, "trainer's own"], [SUM, "trainer + service"], ["@rest", "gates, total.clip"]]);
const WITHOUT_TRAINER = "These figures cover only the service. To compare it with a reward of the trainer's own, use verl_turns or pass trainer_rewards. "
  + "Under TRL or ms-swift, set log_completions, and run reward-cluster rescore --by FUNCTION on that log.";

/** @param {string} name */
export function labelOf(name) {
  return name === TOTAL ? "service's total" : LABELS.get(name) ?? name;
}

/** Return the curves that have something to compare. @param {any[]} steps @param {(name: string) => number} colorOf */
export function effectPlots(steps, colorOf) {
  const all = [...new Set(steps.flatMap((entry) => Object.keys(entry.effects ?? {})))];
  const hasComponents = all.some((name) => name !== TOTAL && name !== TRAINER);
  const names = all.filter((name) => name !== TOTAL || !hasComponents);
  const curvesOf = (/** @type {string} */ figure) => names
    .map((name) => ({ label: labelOf(name), color: colorOf(name), values: steps.map((entry) => entry.effects?.[name]?.[figure] ?? NaN) }))
    .filter((curve) => curve.values.some(Number.isFinite));
  const influence = [
    { title: "Influence under GRPO", curves: curvesOf("influence"), note: "Share of the advantages, after division by each group's deviation." },
    { title: "Influence, only centred", curves: curvesOf("centred_influence"), note: "Without that division, as in RLOO." },
  ].filter((plot) => plot.curves.length > 1);
  const shares = [
    { title: "Agreement", curves: curvesOf("agreement"), top: 1, note: "Pairs ordered as by the trainer's own reward. Chance gives 50%." },
    { title: "Clipped values", curves: curvesOf("clipped").filter((curve) => curve.values.some(Boolean)), top: 1 },
  ].filter((plot) => plot.curves.length);
  return [...influence, ...shares].map((plot) => ({ ...plot, format: percent }));
}

/** Tabulate the whole run. @param {import("./run.js").Run} run @returns {Node[]} */
export function effectTable({ steps, effects = {}, answer_only }) {
  const seen = steps.flatMap((entry) => [...Object.keys(entry.models), ...Object.keys(entry.n_failed_by_reward)]);
  const place = (/** @type {string} */ name) => Number(name === TOTAL) - Number(name === TRAINER);
  const names = [...new Set([...Object.keys(effects), ...seen])].sort((a, b) => place(a) - place(b));
  if (!names.length) return [];
  const hasTrainer = steps.some((entry) => entry.rewards[TRAINER]);
  const terms = names.filter((name) => name !== TOTAL && "influence" in (effects[name] ?? {}));
  const rows = names.map((name) => {
    const figures = effects[name] ?? {};
    const isUnrivalled = !hasTrainer && (name === TOTAL || terms.length === 1);
    const shares = isUnrivalled ? {} : figures;
    const pairs = figures.n_pairs ? ` of ${count(figures.n_pairs, "pair")}` : "";
    const failed = steps.reduce((n, entry) => n + (entry.n_failed_by_reward[name] ?? (name === TOTAL ? entry.n_failed : 0)), 0);
    const models = [...new Set(steps.map((entry) => entry.models[name]).filter(Boolean))];
    return [labelOf(name), percent(shares.influence, 1), percent(shares.centred_influence, 1),
      percent(figures.agreement, 1) + pairs, percent(figures.clipped, 1), number(LABELS.has(name) ? NaN : failed), number(figures.n_substituted),
      models.map(shortRevision).join(", ") || "–"];
  });
  const heads = ["Reward", "Influence under GRPO", "Only centred", "Agreement", "Clipped", "Failed", "Substitutes", "Model"];
  const table = dataTable("The whole run", heads, rows);
  const notes = [
    answer_only && "The model rated only the answers, without their reasoning.",
    Object.values(effects).some((figures) => figures.n_substituted) && "A component's agreement leaves out its substitutes. Influence and the total include them.",
    !hasTrainer && WITHOUT_TRAINER,
  ];
  return [table, ...notes.filter(Boolean).map((text) => el("p", { class: "hint" }, text))];
}
