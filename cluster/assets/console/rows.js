/** Reads a scored JSONL file or JSON array into numeric columns, in chunks. */

import { errorsOf, reportOf } from "./errors.js";
import { standardFailedRow, standardRow } from "./layouts.js";
import { lengthsOf } from "./lengths.js";
import { promptKey } from "./prompts.js";

/**
 * @typedef {object} Table
 * @property {any[]} rows every row of the file, also those without a reward
 * @property {"Line" | "Row" | null} numbering what `numbers` count, or null if the rows are not those of a file
 * @property {number[]} numbers each row's line, or its place in an array, from 1
 * @property {number[]} group for each row, the first row of its group
 * @property {Set<number>} failed the rows with an error
 * @property {Set<number>} unscored the rows with neither a reward nor an error
 * @property {Map<string, Float64Array>} columns each item's reward, or NaN if it has none
 * @property {Set<string>} components the columns that are components of a composite reward
 * @property {(row: number) => number[]} items returns a row's items
 * @property {Int32Array} row each item's row index
 * @property {Int32Array} response each item's index within its row
 * @property {Float64Array} length each response's length in characters, or NaN if it is unknown
 */

/** @typedef {[number, any]} Numbered a row with its number in the file */

/** The column of a second opinion, as the rescore command writes it. */
export const OTHER = "other_reward";
const CHUNK_ROWS = 2000;
const NOT_A_ROW = { code: "unreadable", message: "This is not a JSON object." };
const STRING_OR_NOT_FINITE = /"[^"\\]*(?:\\.[^"\\]*)*"?|NaN|-?Infinity/g;
/** Keys that may hold rewards; other numeric fields are ignored. */
const REWARDS = /reward|score|rating|logit/i;

/**
 * Parse a file into a Table, with one item per response.
 * @param {Blob} file
 * @param {(share: number) => void} progress
 * @returns {Promise<Table>}
 */
export async function readTable(file, progress) {
  const isArray = (await file.slice(0, 1024).text()).trimStart().startsWith("[");
  /** @type {Numbered[]} */
  const rows = isArray ? numbered(parseArray(await file.text())) : await readLines(file, (share) => progress(share / 2));
  const table = new TableBuilder(rows);
  for (const [at, [number, row]] of rows.entries()) {
    table.addRow(row, number);
    if (at % CHUNK_ROWS) continue;
    progress((1 + at / rows.length) / 2);
    await pause();
  }
  return table.finish(isArray ? "Row" : "Line");
}

/** Parse each line that is not blank. One that is not JSON stays text. @param {Blob} file @param {(share: number) => void} progress */
async function readLines(file, progress) {
  /** @type {Numbered[]} */
  const rows = [];
  let held = "";
  let seen = 0;
  let number = 0;
  const reader = file.stream().pipeThrough(new TextDecoderStream()).getReader();
  for (;;) {
    const { done, value = "" } = await reader.read();
    const lines = value.split("\n");
    lines[0] = held + lines[0];
    held = done ? "" : (lines.pop() ?? "");
    for (const line of lines) {
      number++;
      if (line.trim()) rows.push([number, parseLine(line)]);
    }
    if (done) return rows;
    seen += value.length;
    progress(Math.min(1, seen / file.size));
    await pause();
  }
}

/** @param {string} line */
function parseLine(line) {
  try {
    return parseJson(line);
  } catch {
    return line;
  }
}

/** @param {string} text @returns {any[]} */
function parseArray(text) {
  try {
    return parseJson(text);
  } catch {
    throw new Error("This file begins with “[” but is not a whole JSON array. If it was cut off, write or copy it again.");
  }
}

/** Parse JSON as Python writes it. A number that is not finite becomes null. @param {string} text */
export function parseJson(text) {
  try {
    return JSON.parse(text);
  } catch {
    return JSON.parse(text.replace(STRING_OR_NOT_FINITE, (found) => (found.startsWith('"') ? found : "null")));
  }
}

/** @param {any[]} rows @returns {Numbered[]} */
function numbered(rows) {
  return rows.map((row, i) => [i + 1, row]);
}

/** @param {any[]} rows */
export function tableOf(rows) {
  const table = new TableBuilder(numbered(rows));
  rows.forEach((row, i) => table.addRow(row, i + 1));
  return table.finish(null);
}

/** Yield to the event loop so that the page stays responsive. */
function pause() {
  return new Promise((resolve) => setTimeout(resolve));
}

class TableBuilder {
  /** @type {any[]} */
  rows = [];
  /** @type {number[]} */
  numbers = [];
  /** @type {number[]} */
  group = [];
  /** The first row with each `promptKey`. @type {Map<string, number>} */
  prompts = new Map();
  /** @type {Set<number>} */
  failed = new Set();
  /** @type {Set<number>} */
  unscored = new Set();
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

  /** @param {Numbered[]} rows */
  constructor(rows) {
    this.scoredColumns = rows.find(([, row]) => row?.scored_columns)?.[1].scored_columns;
  }

  /** @param {any} given @param {number} number */
  addRow(given, number) {
    const row = this.standardize(given);
    const index = this.rows.length;
    const lengths = lengthsOf(row, rawResponsesOf(row));
    const rewards = rewardsOf(row, lengths.length);
    for (const [name, values] of componentsOf(row, lengths.length)) {
      rewards.set(name, values);
      this.components.add(name);
    }
    if (errorsOf(row).length) this.failed.add(index);
    else if (!rewards.size) this.unscored.add(index);
    const key = promptKey(row);
    if (key !== null && !this.prompts.has(key)) this.prompts.set(key, index);
    this.group.push(key === null ? index : (this.prompts.get(key) ?? index));
    this.numbers.push(number);
    const start = this.row.length;
    this.rows.push(row);
    this.starts.push(start);
    lengths.forEach((length, i) => {
      this.row.push(index);
      this.response.push(i);
      this.length.push(length);
    });
    for (const [name, values] of rewards) {
      const column = this.columns.get(name) ?? [];
      this.columns.set(name, column);
      while (column.length < start) column.push(NaN);
      column.push(...values);
    }
  }

  /** @param {any} row */
  standardize(row) {
    if (row === null || typeof row !== "object" || Array.isArray(row)) return { text: typeof row === "string" ? row : JSON.stringify(row), error: NOT_A_ROW };
    return reportOf(row) ? standardFailedRow(row, this.scoredColumns) : standardRow(row);
  }

  /** @param {Table["numbering"]} numbering @returns {Table} */
  finish(numbering) {
    const n = this.row.length;
    const columns = new Map([...this.columns].map(([name, values]) => {
      const filled = new Float64Array(n).fill(NaN);
      filled.set(values);
      return [name, filled];
    }));
    const starts = [...this.starts, n];
    return {
      rows: this.rows, numbering, numbers: this.numbers, group: this.group, failed: this.failed, unscored: this.unscored,
      columns, components: this.components,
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

/** Return the text of the last message in `value`. @param {any} value */
export function lastText(value) {
  if (Array.isArray(value) && isNumber(value[0])) return `Token ids: ${value.join(" ")}`;
  const last = Array.isArray(value) ? value.at(-1) : value;
  const text = last?.content?.answer ?? last?.content ?? last?.value ?? last;
  if (Array.isArray(text) && text.every((part) => part?.type)) return text.flatMap((part) => part.text ?? []).join("\n");
  return typeof text === "string" ? text : JSON.stringify(text ?? "");
}

/** Extract a row's reward columns, each with one number per response. @param {any} row @param {number} n */
function rewardsOf(row, n) {
  /** @type {Map<string, number[]>} */
  const rewards = new Map();
  // A file stays readable even if none of its responses got a reward.
  const hasFailed = row.error !== NOT_A_ROW && reportOf(row);
  if (hasFailed || (row.reward_errors?.length && Array.isArray(row.rewards))) rewards.set("reward", new Array(n).fill(NaN));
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
