/** Column statistics for the Explore page. Items without a reward are skipped. */

/** @typedef {import("./rows.js").Table} Table */

/** Return the items that have a reward in each of `columns`. @param {...Float64Array} columns */
export function validItems(...columns) {
  const kept = [];
  for (let i = 0; i < columns[0].length; i++) {
    if (columns.every((column) => !Number.isNaN(column[i]))) kept.push(i);
  }
  return Int32Array.from(kept);
}

/** @param {Float64Array} column @param {Int32Array} items */
export function picked(column, items) {
  return Float64Array.from(items, (i) => column[i]);
}

/** Return the mean and the standard deviation. @param {Float64Array} values */
export function meanAndSpread(values) {
  const mean = values.reduce((sum, x) => sum + x, 0) / values.length;
  const square = values.reduce((sum, x) => sum + (x - mean) ** 2, 0) / values.length;
  return { mean, spread: Math.sqrt(square) };
}

/** Return Pearson's correlation coefficient. @param {Float64Array} xs @param {Float64Array} ys */
export function correlation(xs, ys) {
  const [a, b] = [meanAndSpread(xs), meanAndSpread(ys)];
  let sum = 0;
  for (let i = 0; i < xs.length; i++) sum += (xs[i] - a.mean) * (ys[i] - b.mean);
  return sum / xs.length / (a.spread * b.spread);
}

/** Return the reward range of each group that has several responses. @param {Table} table @param {Float64Array} column */
export function spreads(table, column) {
  const ranges = [];
  for (const items of groups(table, validItems(column))) {
    if (items.length < 2) continue;
    const values = items.map((i) => column[i]);
    ranges.push(Math.max(...values) - Math.min(...values));
  }
  return Float64Array.from(ranges);
}

/** Group items as the rescore command did, or else by row. @param {Table} table @param {Iterable<number>} items */
export function groups(table, items) {
  /** @type {Map<string | number, number[]>} */
  const found = new Map();
  for (const item of items) {
    const key = table.rows[table.row[item]].other_group ?? table.row[item];
    if (!found.has(key)) found.set(key, []);
    found.get(key)?.push(item);
  }
  return [...found.values()];
}

/**
 * Return the `n` items whose z-scores differ most between two columns.
 * @param {Float64Array} a @param {Float64Array} b @param {number} n
 */
export function disagreements(a, b, n) {
  const items = validItems(a, b);
  const [left, right] = [a, b].map((column) => meanAndSpread(picked(column, items)));
  const gap = (/** @type {number} */ i) =>
    (a[i] - left.mean) / (left.spread || 1) - (b[i] - right.mean) / (right.spread || 1);
  return Array.from(items, (item) => ({ item, gap: gap(item) }))
    .sort((x, y) => Math.abs(y.gap) - Math.abs(x.gap))
    .slice(0, n);
}

/**
 * Return the fraction of groups in which one response is the best in both columns.
 * A group in which a column has one value throughout has no best response, and does not count.
 * @param {Table} table @param {Float64Array} a @param {Float64Array} b
 */
export function agreement(table, a, b) {
  let [same, all] = [0, 0];
  for (const items of groups(table, validItems(a, b))) {
    const [left, right] = [a, b].map((column) => {
      const highest = items.reduce((x, item) => Math.max(x, column[item]), -Infinity);
      return items.filter((item) => column[item] === highest);
    });
    if (left.length === items.length || right.length === items.length) continue;
    all++;
    if (left.some((item) => right.includes(item))) same++;
  }
  return same / all;
}

/** Count the pairs of `items` that two columns order alike and oppositely; ties are neither. @param {number[]} items @param {Float64Array} a @param {Float64Array} b */
export function orderedPairs(items, a, b) {
  let [alike, opposite] = [0, 0];
  for (const [at, i] of items.entries()) {
    for (const j of items.slice(at + 1)) {
      const sign = Math.sign(a[i] - a[j]) * Math.sign(b[i] - b[j]);
      if (sign > 0) alike++;
      if (sign < 0) opposite++;
    }
  }
  return { alike, opposite };
}

/** Count the untied pairs within `groups`, with the share that two columns order alike. @param {number[][]} groups @param {Float64Array} a @param {Float64Array} b */
export function pairAgreement(groups, a, b) {
  let [same, all] = [0, 0];
  for (const items of groups) {
    const { alike, opposite } = orderedPairs(items, a, b);
    same += alike;
    all += alike + opposite;
  }
  return { share: same / all, n: all };
}
