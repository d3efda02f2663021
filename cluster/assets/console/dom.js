/** DOM and formatting helpers. They never parse HTML, so untrusted content stays plain text. */

/**
 * Create an element with attributes and children.
 * @param {string} tag
 * @param {Record<string, any>} [attributes] functions become listeners (`onclick`), `false` and
 *   null are left out, `style` is an object, the rest are attributes
 * @param {...(Node|string|null|undefined|false)} children
 * @returns {any}
 */
export function el(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (value === false || value === null || value === undefined) continue;
    if (typeof value === "function") element.addEventListener(name.slice(2), value);
    else if (name === "style") Object.assign(element.style, value);
    else if (name === "value") /** @type {any} */ (element).value = value;
    else element.setAttribute(name, value === true ? "" : String(value));
  }
  element.append(...children.filter((child) => child || child === "").map((c) => /** @type {any} */ (c)));
  return element;
}

/**
 * @param {string} id
 * @returns {any}
 */
export function byId(id) {
  const element = document.getElementById(id);
  if (!element) throw new Error(`element #${id} not found`);
  return element;
}

/** Format a number, or a dash if it is not finite. @param {number} value @param {number} [digits] */
export function number(value, digits = 0) {
  if (!Number.isFinite(value)) return "–";
  return value.toLocaleString("en", { minimumFractionDigits: digits, maximumFractionDigits: digits });
}

/** Format a number to about three significant digits. @param {number} value */
export function rounded(value) {
  if (!Number.isFinite(value)) return "–";
  return Math.abs(value) >= 100 ? number(value) : value.toLocaleString("en", { maximumSignificantDigits: 3 });
}

/** Format a share of 1 as a percentage. @param {number} share @param {number} [digits] */
export function percent(share, digits = 0) {
  return Number.isFinite(share) ? `${number(100 * share, digits)}%` : "–";
}

/** Format a duration in the unit that suits it. @param {number} seconds */
export function duration(seconds) {
  if (!Number.isFinite(seconds)) return "–";
  if (seconds === 0) return "0 s";
  if (seconds >= 7200) return `${number(seconds / 3600, 1)} h`;
  if (seconds >= 600) return `${number(seconds / 60)} min`;
  if (seconds >= 100) return `${number(seconds)} s`;
  return seconds < 1 ? `${number(seconds * 1000, seconds < 0.01 ? 1 : 0)} ms` : `${number(seconds, 1)} s`;
}

/** Name steps or bursts, such as "Step 3" or "Bursts 1–4". @param {string} unit @param {number} first @param {number} [last] */
export function stepName(unit, first, last = first) {
  const name = unit === "burst" ? "Burst" : "Step";
  return first === last ? `${name} ${first}` : `${name}s ${first}–${last}`;
}

/** Shorten a commit hash in `text` to seven digits. @param {string} text */
export function shortRevision(text) {
  return text.replace(/\b([0-9a-f]{7})[0-9a-f]{33}/, "$1");
}

/** Show what `text` has in backticks as code. @param {string} text @returns {(Node|string)[]} */
export function withCode(text) {
  return text.split(/`([^`]+)`/).map((part, i) => (i % 2 ? el("code", {}, part) : part));
}

/** @param {unknown} error */
export function errorText(error) {
  return error instanceof Error ? error.message : String(error);
}

/** Build a table that scrolls sideways. Each row begins with its name. @param {string} caption @param {string[]} heads @param {string[][]} rows */
export function dataTable(caption, heads, rows) {
  return el("div", { class: "scroll" }, el("table", { class: "data" },
    el("caption", {}, caption),
    el("thead", {}, el("tr", {}, ...heads.map((head) => el("th", { scope: "col" }, head)))),
    el("tbody", {}, ...rows.map(([name, ...cells]) => el("tr", {}, el("th", { scope: "row" }, name), ...cells.map((cell) => el("td", {}, cell)))))));
}

/** Format a count with its noun, such as "1 row" or "2 rows". @param {number} n @param {string} noun */
export function count(n, noun) {
  return `${number(n)} ${noun}${n === 1 ? "" : "s"}`;
}

/** Collapse whitespace and cut `text` to `length` with an ellipsis. @param {string} text @param {number} length */
export function shortened(text, length) {
  return cut(text.replace(/\s+/g, " ").trim(), length);
}

/** Cut `text` to `length` with an ellipsis. @param {string} text @param {number} length */
export function cut(text, length) {
  if (text.length <= length) return text;
  let kept = "";
  for (const { segment } of new Intl.Segmenter().segment(text)) {  // An emoji may span several code units.
    if (kept.length + segment.length >= length) break;
    kept += segment;
  }
  return `${kept}…`;
}
