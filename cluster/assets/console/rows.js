/** Reads a scored JSONL file or JSON array into numeric columns, in chunks. */

import { standardRow } from "./layouts.js";

/**
 * @typedef {object} Table
 * @property {any[]} rows the parsed rows
 * @property {number} broken the number of lines that are not JSON objects or have no reward
 * @property {number} failed the number of rows with an error
 * @property {Map<string, Float64Array>} columns each item's reward, or NaN if it has none
 * @property {Set<string>} components the columns that are components of a composite reward
 * @property {(row: number) => number[]} items returns a row's items
 * @property {Int32Array} row each item's row index
 * @property {Int32Array} response each item's index within its row
 * @property {Float64Array} length each response's length in characters
 */

/** The column of a second opinion, as the rescore command writes it. */
export const OTHER = "other_reward";
const CHUNK_ROWS = 2000;
/** Keys that may hold rewards; other numeric fields are ignored. */
const REWARDS = /reward|score|rating|logit/i;

/**
 * Parse a file into a Table, with one item per response.
 * @param {Blob} file
 * @param {(share: number) => void} progress
 * @returns {Promise<Table>}
 */
export async function readTable(file, progress) {
  const table = new TableBuilder();
  let held = "";
  let seen = 0;
  let first = true;
  const reader = file.stream().pipeThrough(new TextDecoderStream()).getReader();
  for (;;) {
    const { done, value } = await reader.read();
    if (first && value?.trimStart().startsWith("[")) return readArray(file);
    first = false;
    held += value ?? "";
    const lines = held.split("\n");
    held = done ? "" : (lines.pop() ?? "");
    for (let at = 0; at < lines.length; at += CHUNK_ROWS) {
      lines.slice(at, at + CHUNK_ROWS).forEach((line) => table.addLine(line));
      await pause();
    }
    if (done) return table.finish();
    seen += value.length;
    progress(Math.min(1, seen / file.size));
  }
}

/** @param {Blob} file */
async function readArray(file) {
  const table = new TableBuilder();
  for (const [at, row] of JSON.parse(await file.text()).entries()) {
    table.addRow(row);
    if (at % CHUNK_ROWS === 0) await pause();
  }
  return table.finish();
}

/** @param {any[]} rows */
export function tableOf(rows) {
  const table = new TableBuilder();
  rows.forEach((row) => table.addRow(row));
  return table.finish();
}

/** Yield to the event loop so that the page stays responsive. */
function pause() {
  return new Promise((resolve) => setTimeout(resolve));
}

class TableBuilder {
  /** @type {any[]} */
  rows = [];
  broken = 0;
  failed = 0;
  /** @type {Map<string, number[]>} */
  columns = new Map();
  /** @type {Set<string>} */
  components = new Set();
  /** Each row's first item. @type {number[]} */
  starts = [];
  /** @type {number[]} */
  row = [];
  /** @type {number[]} */
  response = [];
  /** @type {number[]} */
  length = [];

  /** @param {string} line */
  addLine(line) {
    if (!line.trim()) return;
    try {
      this.addRow(JSON.parse(line));
    } catch {
      this.broken++;
    }
  }

  /** @param {any} row */
  addRow(row) {
    if (row === null || typeof row !== "object" || Array.isArray(row)) {
      this.broken++;
      return;
    }
    if (row.error || row.reward_errors?.length || row.other_errors?.length) this.failed++;
    row = standardRow(row);
    const texts = responsesOf(row);
    const rewards = rewardsOf(row, texts.length);
    for (const [name, values] of componentsOf(row, texts.length)) {
      rewards.set(name, values);
      this.components.add(name);
    }
    if (!rewards.size) {
      if (!row.error) this.broken++;
      return;
    }
    const start = this.row.length;
    this.rows.push(row);
    this.starts.push(start);
    texts.forEach((text, i) => {
      this.row.push(this.rows.length - 1);
      this.response.push(i);
      this.length.push(text.length);
    });
    for (const [name, values] of rewards) {
      const column = this.columns.get(name) ?? [];
      this.columns.set(name, column);
      while (column.length < start) column.push(NaN);
      column.push(...values);
    }
  }

  /** @returns {Table} */
  finish() {
    const n = this.row.length;
    const columns = new Map([...this.columns].map(([name, values]) => {
      const filled = new Float64Array(n).fill(NaN);
      filled.set(values);
      return [name, filled];
    }));
    const starts = [...this.starts, n];
    return {
      rows: this.rows, broken: this.broken, failed: this.failed, columns, components: this.components,
      items: (row) => Array.from({ length: starts[row + 1] - starts[row] }, (_, i) => starts[row] + i),
      row: Int32Array.from(this.row), response: Int32Array.from(this.response),
      length: Float64Array.from(this.length),
    };
  }
}

/** Return the step or burst of a recorded row. @param {any} row */
export function stepOf(row) {
  const unit = ["step", "burst"].find((name) => Number.isInteger(row[name]));
  return unit ? { unit, number: /** @type {number} */ (row[unit]) } : null;
}

/** Return the responses that a row's rewards refer to, as text or messages. @param {any} row @returns {any[]} */
export function rawResponsesOf(row) {
  const found = findResponses(row);
  // A second opinion shows the number of responses even in a layout that this page does not know.
  const others = row.other_rewards ?? [row.other_reward, row.chosen_other_reward, row.rejected_other_reward].flat().filter((v) => v !== undefined);
  return Array.isArray(others) && others.length && others.length !== found.length ? others.map(() => "") : found;
}

/** @param {any} row @returns {any[]} */
function findResponses(row) {
  if (Array.isArray(row.responses)) return row.responses;
  if (row.chosen != null && row.rejected != null) return [row.chosen].concat(Array.isArray(row.rejected_reward) ? row.rejected : [row.rejected]);
  if (row.output_1 !== undefined && row.output_2 !== undefined) return [row.output_1, row.output_2];
  return [row.response ?? row.messages ?? row.text ?? ""];
}

/** Return the text of each response's last message. @param {any} row @returns {string[]} */
export function responsesOf(row) {
  return rawResponsesOf(row).map(lastText);
}

/** @param {any} value */
function lastText(value) {
  if (Array.isArray(value) && isNumber(value[0])) return `Token ids: ${value.join(" ")}`;
  const last = Array.isArray(value) ? value.at(-1) : value;
  const text = last?.content?.answer ?? last?.content ?? last?.value ?? last;
  return typeof text === "string" ? text : JSON.stringify(text ?? "");
}

/** Extract a row's reward columns, each with one number per response. @param {any} row @param {number} n */
function rewardsOf(row, n) {
  /** @type {Map<string, number[]>} */
  const rewards = new Map();
  // A group stays readable even if none of its responses got a reward.
  if (row.reward_errors?.length && Array.isArray(row.rewards)) rewards.set("reward", new Array(n).fill(NaN));
  for (const [name, value] of Object.entries(row)) {
    if (!REWARDS.test(name)) continue;
    if (Array.isArray(value) && value.length === n && value.some(isNumber)) {
      rewards.set(columnName(name), value.map((v) => (isNumber(v) ? v : NaN)));
    } else if (n === 1 && isNumber(value)) {
      rewards.set(columnName(name), [value]);
    } else if (/^chosen_/.test(name)) {
      const values = [value, row[name.replace("chosen_", "rejected_")]].flat();
      if (values.length === n && values.some(isNumber)) {
        rewards.set(columnName(name.slice(7)), values.map((v) => (isNumber(v) ? v : NaN)));
      }
    }
  }
  return rewards;
}

/** Extract the components of a composite reward by name. @param {any} row @param {number} n */
function componentsOf(row, n) {
  const given = n === 1 ? [row.reward_components].flat() : row.reward_components;
  if (!Array.isArray(given) || given.length !== n) return [];
  const names = new Set(given.flatMap((each) => Object.keys(each ?? {})));
  return [...names]
    .map((name) => /** @type {[string, number[]]} */ ([name, given.map((each) => each?.[name]?.value ?? NaN)]))
    .filter(([, values]) => values.some(isNumber));
}

/** Map `reward` and `rewards` to the same column name. @param {string} name */
function columnName(name) {
  return name.replace(/^(.*(?:reward|score))s\b/, "$1");
}

/** @param {any} value */
function isNumber(value) {
  return typeof value === "number" && Number.isFinite(value);
}
