/** The rows of a scored file in full: each prompt with its responses, rewards and errors. */

import { comparisonOf } from "./conversation.js";
import { count, cut, el, errorText, number, stepName } from "./dom.js";
import { OTHER, rawResponsesOf, stepOf } from "./rows.js";
import { orderedPairs } from "./statistics.js";

/** @typedef {import("./rows.js").Table} Table */
/** @typedef {(comparison: import("./conversation.js").Comparison) => void} Compare */
/** @typedef {{name: string, values: Float64Array}} Column */

const PAGE_SIZE = 10;
/** Longer texts are cut until the reader asks for the rest. */
const PREVIEW_CHARACTERS = 600;

/**
 * List the rows at `indices`, a page at a time.
 * @param {Table} table
 * @param {number[]} indices
 * @param {Column[]} columns the reward, and the one to compare it with, if any
 * @param {Compare|null} compare null on a page without a service
 */
export function groupList(table, indices, columns, compare) {
  const [first, second] = columns.map((column) => column.values);
  const scores = (/** @type {number} */ row) => table.items(row).map((item) => first[item]).filter(Number.isFinite);
  /** @type {Record<string, (row: number) => number>} */
  const orders = {
    ...(second && { "Most disagreement": (/** @type {number} */ row) => -disagreement(table, row, first, second) }),
    "Highest reward": (row) => -scores(row).reduce((a, b) => Math.max(a, b), -Infinity),
    "Lowest reward": (row) => scores(row).reduce((a, b) => Math.min(a, b), Infinity),
    "File order": (row) => row,
  };
  const order = el("select", { onchange: sort }, ...Object.keys(orders).map((name) => el("option", {}, name)));
  const list = el("div", { class: "stack" });
  const more = el("button", { type: "button", onclick: extend });
  /** @type {number[]} */
  let sorted = [];

  function sort() {
    const keyed = indices.map((row) => [orders[order.value](row), row]);
    sorted = keyed.sort(([a], [b]) => a - b || 0).map(([, row]) => row);
    list.replaceChildren();
    extend();
  }

  function extend() {
    const n = list.childElementCount;
    list.append(...sorted.slice(n, n + PAGE_SIZE).map((row) => groupCard(table, row, columns, compare)));
    more.hidden = list.childElementCount === sorted.length;
    more.textContent = `Show more (${number(sorted.length - list.childElementCount)} left)`;
  }

  sort();
  return el("section", { class: "groups" },
    el("div", { class: "heading" }, el("h2", {}, count(indices.length, "group")), indices.length > 1 && el("label", {}, "Order ", order)),
    list, el("div", { class: "row" }, more));
}

/** A button that opens `row` on the Compare page, or gives way to the reason why not. @param {any} row @param {Compare} compare */
export function compareButton(row, compare) {
  const button = el("button", { type: "button", onclick: open }, "Compare");

  function open() {
    try {
      compare(comparisonOf(row));
    } catch (error) {
      button.replaceWith(el("span", { class: "message" }, errorText(error)));
    }
  }

  return button;
}

/** Return the share of pairs that two rewards order differently, or -1. @param {Table} table @param {number} row @param {Float64Array} a @param {Float64Array} b */
function disagreement(table, row, a, b) {
  const { alike, opposite } = orderedPairs(table.items(row), a, b);
  return alike + opposite ? opposite / (alike + opposite) : -1;
}

/** @param {Table} table @param {number} index @param {Column[]} columns @param {Compare|null} compare */
function groupCard(table, index, columns, compare) {
  const row = table.rows[index];
  const items = table.items(index);
  const [first, second] = columns.map((column) => column.values);
  const step = stepOf(row);
  const pairs = second && orderedPairs(items, first, second);
  const errors = errorsOf(row);
  const responses = rawResponsesOf(row);
  const ranked = [...items].sort((a, b) => Number(Number.isNaN(first[a])) - Number(Number.isNaN(first[b])) || first[b] - first[a]);
  const context = Object.entries({ tools: row.tools, chat_template_kwargs: row.chat_template_kwargs, fields: row.fields }).filter(([, value]) => value);
  return el("article", { class: "group" },
    el("div", { class: "labels" },
      el("strong", {}, step ? stepName(step.unit, step.number) : `Row ${number(index + 1)}`),
      ...[row.kept ?? []].flat().map((reason) => el("span", { class: reason === "failed" ? "badge bad" : "badge" }, asText(reason))),
      pairs && pairs.opposite > 0 && el("span", { class: "badge warn" }, `${number(pairs.opposite)} of ${count(pairs.alike + pairs.opposite, "pair")} in opposite order`),
      row.reward_truncated === true && el("span", { class: "badge warn" }, "truncated for scoring"),
      row.group_size > items.length && el("span", { class: "hint" }, `${number(items.length)} of ${number(row.group_size)} responses`),
      compare && compareButton(row, compare)),
    row.prompt !== undefined && el("div", { class: "asked" }, ...turns(row.prompt, "user")),
    ...errors.filter(({ response }) => !(response in responses)).map(errorLine),
    el("ol", {}, ...ranked.map((item) => {
      const at = table.response[item];
      return el("li", {},
        el("dl", { class: "scores" }, ...columns.map(({ name, values }) => el("div", { class: isBest(values, item, items) ? "best" : null },
          el("dt", {}, name), el("dd", {}, number(values[item], 3))))),
        el("div", { class: "answer" }, ...turns(responses[at], "assistant"),
          ...errors.filter(({ response }) => response === at).map(errorLine),
          ...components([row.reward_components].flat()[at], table.length[item], responses[at], row.trainer_rewards?.[at])));
    })),
    context.length > 0 && el("details", {}, el("summary", {}, `Show ${context.map(([name]) => name).join(", ")}`),
      longText(JSON.stringify(Object.fromEntries(context), null, 2))));
}

/** Whether `item` has the highest of a group's values, and not all are equal. @param {Float64Array} values @param {number} item @param {number[]} items */
function isBest(values, item, items) {
  return items.some((other) => values[other] < values[item]) && !items.some((other) => values[other] > values[item]);
}

/** Return a row's errors, each with the index of its response or NaN. @param {any} row */
function errorsOf(row) {
  return [["", row.reward_errors], [`${OTHER}: `, row.other_errors]].flatMap(([prefix, errors]) => [errors ?? []].flat().map((error) => {
    const side = ["chosen", "rejected"].indexOf(error?.item);
    const response = side >= 0 ? side : Number(/^responses\[(\d+)\]/.exec(error?.item)?.[1]);
    return { response, text: prefix + (error?.message ? `${error.code}: ${error.message}` : asText(error)) };
  }));
}

/** @param {{text: string}} error */
function errorLine({ text }) {
  return el("p", { class: "message" }, text);
}

/** @param {any} given a response's entry of `reward_components` @param {number} length @param {any} response @param {number} own the trainer's reward */
function components(given, length, response, own) {
  const entries = Object.entries(given ?? {});
  return [
    ...entries.filter(([, each]) => each?.code).map(([name, each]) => errorLine({ text: `${name}: ${each.message ?? each.code}` })),
    el("p", { class: "components" },
      Number.isFinite(own) && el("span", {}, "trainer's own ", el("strong", {}, number(own, 3))),
      ...entries.map(([name, each]) => el("span", { title: each?.source }, `${name} `, el("strong", {}, number(each?.value, 3)))),
      el("span", {}, typeof response?.[0] === "number" ? count(response.length, "token") : count(length, "character"))),
  ];
}

/** Show text or messages. A lone message of the `usual` role needs no label. @param {any} value @param {string} usual */
function turns(value, usual) {
  if (Array.isArray(value) && typeof value[0] === "number") return [longText(`Token ids: ${value.join(" ")}`)];
  const messages = [value].flat();
  if (!messages.length || !messages.every((message) => message?.role ?? message?.from)) return [longText(asText(value))];
  return messages.flatMap(({ role, from, content, value: text, ...rest }) => [
    (messages.length > 1 || role !== usual) && el("p", { class: "role" }, asText(role ?? from)),
    ...[content ?? text ?? []].flat().map((part) => longText(asText(part?.text ?? part))),
    ...Object.entries(rest).filter(([, extra]) => extra !== null).flatMap(([name, extra]) => [el("p", { class: "role" }, name), longText(asText(extra))]),
  ]);
}

/** @param {any} value */
function asText(value) {
  return typeof value === "string" ? value : JSON.stringify(value ?? null);
}

/** @param {string} text */
function longText(text) {
  if (!text) return el("p", { class: "hint" }, "(empty)");
  if (text.length <= PREVIEW_CHARACTERS) return el("p", { class: "sample" }, text);
  const place = el("p", { class: "sample" }, cut(text, PREVIEW_CHARACTERS), " ",
    el("button", { type: "button", class: "link", onclick: () => place.replaceChildren(text) }, "Show all"));
  return place;
}
