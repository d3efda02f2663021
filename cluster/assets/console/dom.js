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

/** Format a duration in milliseconds or seconds. @param {number} seconds */
export function duration(seconds) {
  if (!Number.isFinite(seconds)) return "–";
  return seconds < 1 ? `${number(seconds * 1000, seconds < 0.01 ? 1 : 0)} ms` : `${number(seconds, 1)} s`;
}

/** Format a count with its noun, such as "1 row" or "2 rows". @param {number} n @param {string} noun */
export function count(n, noun) {
  return `${number(n)} ${noun}${n === 1 ? "" : "s"}`;
}

/** Collapse whitespace and cut `text` to `length` with an ellipsis. @param {string} text @param {number} length */
export function shortened(text, length) {
  const flat = text.replace(/\s+/g, " ").trim();
  if (flat.length <= length) return flat;
  let kept = "";
  for (const { segment } of new Intl.Segmenter().segment(flat)) {  // An emoji may span several code units.
    if (kept.length + segment.length >= length) break;
    kept += segment;
  }
  return `${kept}…`;
}
