/** The ranking view: rewards as bars, margins between responses, and the tokenized input. */

import { request, ServiceError } from "./api.js";
import { duration, el, errorText, number } from "./dom.js";
import { rankBody } from "./snippets.js";

/** @typedef {import("./conversation.js").Comparison} Comparison */
/** @typedef {import("./parts.js").PartName} PartName */

/**
 * Replace the contents of `place` with the ranked responses.
 * @param {HTMLElement} place
 * @param {Comparison} comparison
 * @param {any} result the response of /v1/rank
 * @param {number} seconds the request's latency
 * @param {PartName} [partName]
 */
export function showRanking(place, comparison, result, seconds, partName = (_, part) => part) {
  const scored = result.ranking.filter((/** @type {any} */ each) => !each.error);
  const rewards = scored.map((/** @type {any} */ each) => each.reward);
  const [low, high] = [Math.min(...rewards), Math.max(...rewards)];
  const cards = result.ranking.map((/** @type {any} */ each, /** @type {number} */ at) =>
    each.error
      ? failedCard(comparison, each, partName)
      : card(comparison, each, at, rewards[at + 1], (each.reward - low) / (high - low || 1), partName));
  place.replaceChildren(
    el("h2", {}, "Ranking"),
    scored.length ? facts(scored, seconds) : "",
    el("ol", { class: "ranking" }, ...cards));
}

/** @param {any[]} scored @param {number} seconds */
function facts(scored, seconds) {
  const longest = (/** @type {string} */ name) => duration(Math.max(...scored.map((s) => s[name])));
  const [first, second] = scored;
  const parts = [
    ...(new Set(scored.map((each) => each.revision)).size > 1 ? ["several revisions"] : []),
    `latency ${duration(seconds)}${first.model ? ` (queue ${longest("queue_s")}, forward ${longest("forward_s")})` : ""}`,
  ];
  return el("div", {},
    second && !first.components && el("p", { class: "verdict" },
      `P(rank 1 beats rank 2) = ${number(probability(first.reward - second.reward), 3)}`,
      el("span", { class: "hint" }, " sigmoid of the margin (Bradley-Terry)")),
    el("p", { class: "hint facts" }, parts.join(" · ")));
}

/** @param {number} margin */
function probability(margin) {
  return 1 / (1 + Math.exp(-margin));
}

/**
 * @param {Comparison} comparison
 * @param {any} each
 * @param {number} at the zero-based rank
 * @param {number|undefined} next the next response's reward
 * @param {number} share the filled fraction of the bar
 * @param {PartName} partName
 */
function card(comparison, each, at, next, share, partName) {
  return el("li", { class: at === 0 ? "card best" : "card" },
    el("div", { class: "head" },
      el("span", { class: "rank" }, String(at + 1)),
      el("span", { class: "reward" }, number(each.reward, 4)),
      el("span", { class: "bar" }, el("span", { style: { width: `${4 + 96 * share}%` } })),
      el("span", { class: "margin" }, next === undefined ? "" : `${number(each.reward - next, 4)} ahead of rank ${at + 2}`)),
    el("p", { class: "text" }, comparison.responses[each.response]),
    el("p", { class: "hint" }, `response ${each.response + 1}${each.n_tokens ? ` · ${number(each.n_tokens)} tokens` : ""} `,
      ...warnings(each)),
    parts(each, partName),
    tokenDetails(comparison, each.response));
}

/** @param {Comparison} comparison @param {number} response */
function tokenDetails(comparison, response) {
  const tokens = el("div", { class: "tokens" });
  return el("details", { ontoggle: (/** @type {any} */ event) => event.target.open && showTokens(tokens, comparison, response) },
    el("summary", {}, "Tokenized input"), tokens);
}

/** List a reward's components, steps and objectives. @param {any} each @param {PartName} partName */
function parts(each, partName) {
  const steps = (each.steps ?? []).map((/** @type {any} */ step) => [step.text, step.reward]);
  const components = Object.entries(each.components ?? {}).flatMap(([name, component]) => [
    [component.code && !each.error?.message.includes(component.message) ? `${name}: ${component.message}` : name, component.value],
    ...Object.entries(component.parts ?? {}).map(([part, score]) => [`${name}: ${partName(name, part)}`, score]),
  ]);
  const rows = [...components, ...steps, ...Object.entries(each.objectives ?? {})];
  return rows.length && el("ol", { class: "parts" }, ...rows.map(([text, value]) =>
    el("li", {}, el("span", { class: "part" }, value === null ? "–" : number(value, 3)), ` ${text}`)));
}

/** @param {any} each */
function warnings(each) {
  const notes = [];
  if (each.truncated) notes.push("truncated on the left");
  if (each.n_bos > 1) notes.push(`${each.n_bos} BOS tokens`);
  return notes.map((text) => el("span", { class: "warning" }, text));
}

/** @param {Comparison} comparison @param {any} each @param {PartName} partName */
function failedCard(comparison, each, partName) {
  return el("li", { class: "card failed" },
    el("div", { class: "head" },
      el("span", { class: "rank" }, "–"), el("span", { class: "reward" }, each.error.code)),
    el("p", { class: "text" }, comparison.responses[each.response] ?? ""),
    el("p", { class: "message" }, each.error.message),
    parts(each, partName),
    each.error.code === "too_long" && tokenDetails(comparison, each.response));
}

/** @param {HTMLElement} place @param {Comparison} comparison @param {number} response */
async function showTokens(place, comparison, response) {
  if (place.querySelector(".token-list")) return;
  try {
    const { prompt, responses } = rankBody(comparison);
    const characters = [...responses[response]];
    const { encoding, length } = await tokenizeStart(prompt, characters);
    const withIds = el("input", { type: "checkbox" });
    const shown = el("p", { class: "ids-hidden token-list", tabindex: 0, "aria-label": "Tokens" },
      ...encoding.tokens.map((/** @type {string} */ text, /** @type {number} */ i) =>
        token(text, encoding.ids[i], i < encoding.prompt_len)));
    withIds.onchange = () => shown.classList.toggle("ids-hidden", !withIds.checked);
    place.replaceChildren(
      length < characters.length ? el("p", { class: "hint" }, `Only the first ${number(length)} of the response's ${number(characters.length)} characters fit.`) : "",
      el("p", { class: "hint" }, `${encoding.ids.length} tokens${encoding.prompt_len ? `, ${encoding.prompt_len} in the prompt` : ""}${encoding.n_bos ? `, ${encoding.n_bos} BOS` : ""} `,
        el("label", {}, withIds, " show ids")),
      shown);
  } catch (error) {
    place.replaceChildren(el("p", { class: "message" }, errorText(error)));
  }
}

/** Tokenize as much of a response as the model reads. The service refuses any more. @param {any} prompt @param {string[]} characters */
async function tokenizeStart(prompt, characters) {
  let longest;
  let refusal;
  let [fitting, tooLong] = [0, characters.length + 1];
  let length = characters.length;
  do {
    try {
      const conversations = [{ prompt, response: characters.slice(0, length).join("") }];
      longest = { encoding: (await request("v1/tokenize", { conversations })).results[0], length };
      fitting = length;
    } catch (error) {
      if (!(error instanceof ServiceError) || error.code !== "too_long") throw error;
      refusal ??= error;
      tooLong = length;
    }
    length = Math.floor((fitting + tooLong) / 2);
  } while (length > fitting);
  if (!longest) throw refusal;
  return longest;
}

/** @param {string} text @param {number} id @param {boolean} inPrompt */
function token(text, id, inPrompt) {
  const special = /^<.+>$|^\[[A-Z]+\]$/.test(text);
  const shown = text.replaceAll("\n", "⏎\n");
  return el("span", { class: `token${special ? " special" : ""}${inPrompt ? "" : " own"}`, title: `id ${id}` },
    shown, el("sub", {}, String(id)));
}
