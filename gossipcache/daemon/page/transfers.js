// The Transfers view: downloads in progress and their sources, and those that have failed.
//
// The schedulers list only what is running. When a transfer stalls or leaves that list,
// we ask `stat` whether its content can still be had, which also gives the cause.

import { call, callEntry } from "./api.js";
import { renderError } from "./dialogs.js";
import { bytes, formatCount, duration, h, named, node, scrollableTable, show, incompleteWarning } from "./elements.js";
import { STATES } from "./machine.js";

export const backoffFactor = 2; // A slow response means a slow scheduler, not a busy node.

const RATE_WINDOW_MS = 30000; // The window over which rates are averaged.
const MIN_STALL_MS = 5000;
const STALL_PIECES = 3; // On a slow link, a pause is a stall only if it had time for this many pieces.
const MAX_CHECKS = 3; // They run at once. A browser has only six connections for all requests.
const MAX_ENDED = 100;
const MAX_UNSEEN_MS = 60000;

let summary, rows, rest;
let silent = [];
let checkCount = 0;
const watched = new Map(); // Each transfer that is listed, has failed, or has yet to be checked.

export function frame() {
  summary = h("p", { class: "summary", role: "status" });
  rows = h("tbody", { onclick: dismiss });
  rest = h("div", { class: "rest" });
  for (const [key, one] of watched) if (!one.failure) watched.delete(key); // Their samples are old.
  return [summary, scrollableTable("transfers", ["Name", "To", "From", "Progress", "Rate", "Time left"], rows, rest)];
}

export async function refresh(_query, signal) {
  const response = await call("GET", "transfers", { signal });
  silent = response.silent;
  // A spread directory is listed once for each of its shards that is on the way.
  const listed = Map.groupBy(response.transfers, (one) => JSON.stringify([one.name, one.tag, one.node.node]));
  for (const [key, one] of watched) one.isListed = listed.has(key);
  for (const [key, parts] of listed) record(key, parts);
  const ended = [...watched.values()].filter((one) => !one.isListed);
  for (const { key } of ended.slice(0, -MAX_ENDED)) watched.delete(key);
  startChecks();
  draw();
}

function record(key, parts) {
  const sum = (measure) => parts.reduce((total, part) => total + measure(part), 0);
  const done = sum((part) => Math.round((part.size * part.pieces_present) / part.pieces));
  const sources = new Map(parts.flatMap((part) => part.sources).map((source) => [source.node, source]));
  if (!watched.has(key)) watched.set(key, { key, samples: [], checkedAt: 0 });
  const one = watched.get(key);
  const now = performance.now();
  if (done !== one.done) Object.assign(one, { movedAt: now, failure: null });
  const past = one.samples.filter((sample) => sample.at > now - RATE_WINDOW_MS && sample.done <= done); // It may have started over.
  Object.assign(one, parts[0], { done, isListed: true, size: sum((part) => part.size), pieces: sum((part) => part.pieces),
    sources: [...sources.values()], samples: [...past, { at: now, done }] });
}

function measureRate({ samples }) {
  const [first, last] = [samples[0], samples.at(-1)];
  return first === last ? 0 : (1000 * (last.done - first.done)) / (last.at - first.at);
}

function isStalled(one) {
  const rate = measureRate(one);
  const piecesMs = rate && one.sources.length ? (1000 * STALL_PIECES * one.size) / one.pieces / rate : 0;
  return one.samples.at(-1).at - one.movedAt > Math.max(MIN_STALL_MS, piecesMs);
}

// Nobody waits for the checks, because probing a silent holder must not hold up the list.
function startChecks() {
  const due = [...watched.values()].filter((one) => !one.isChecking && (one.isListed ? isStalled(one) : !one.failure));
  due.sort((a, b) => a.checkedAt - b.checkedAt);
  for (const one of due.slice(0, MAX_CHECKS - checkCount)) check(one);
}

async function check(one) {
  const { done, isListed } = one;
  one.isChecking = true;
  checkCount += 1;
  const [{ status, value: failure }] = await Promise.allSettled([findFailure(one)]);
  checkCount -= 1;
  Object.assign(one, { isChecking: false, checkedAt: performance.now() });
  if (status === "rejected" || one.done !== done) return; // The next refresh asks again.
  one.failure = failure;
  if (!failure && !isListed && !one.isListed) watched.delete(one.key);
  draw();
}

// Return why a transfer cannot go on. Null means that it has finished, was given up, or is only slow.
async function findFailure(transfer) {
  // A hidden tab does not poll. What it saw long ago may have finished before anything broke.
  if (performance.now() - transfer.samples.at(-1).at > MAX_UNSEEN_MS) return null;
  const { node: id, name } = transfer.node;
  const blameReceiver = (state) => ({ message: `the machine ${name} is ${STATES[state].text}`, hint: "" });
  const { members } = await call("GET", "members");
  const state = members.find((one) => one.id === id)?.state;
  if (state === "dead" || state === "suspect") return blameReceiver(state);
  try {
    const { holders } = await callEntry("GET", transfer, "", { query: { timeout_s: 3 } });
    return holders.some((one) => one.node === id && !one.complete && !one.reachable) ? blameReceiver("suspect") : null;
  } catch (error) {
    if (["away", "timeout", "token"].includes(error.code)) throw error; // These say nothing about the transfer.
    return error.code === "unreachable" ? error : null;
  }
}

function dismiss(event) {
  if (!event.target.closest("[data-do=dismiss]")) return;
  watched.delete(event.target.closest("tr").dataset.key);
  draw();
}

function draw() {
  const shown = [...watched.values()].filter((one) => one.isListed || one.failure);
  const failedCount = shown.filter((one) => one.failure).length;
  show(summary, formatCount(shown.length - failedCount, "transfer") + (failedCount ? `, ${failedCount} failed` : ""));
  show(rows, ...shown.map((one) => h("tr", { "data-key": one.key },
    h("th", { scope: "row" }, named(one)),
    h("td", { "data-label": "to" }, node(one.node)),
    ...(one.failure ? [failureCell(one)] : progressCells(one)))));
  show(rest, incompleteWarning("transfers", silent), shown.length ? null
    : h("p", { class: "empty" }, "No transfers in progress. Small files finish too quickly to appear here."));
}

function describeShare({ done, size }) {
  return `${Math.floor((100 * done) / (size || 1))} % of ${bytes(size)}`;
}

function failureCell(one) {
  return h("td", { class: "failure", colspan: 4 }, one.isListed ? null : h("button", { "data-do": "dismiss" }, "Dismiss"),
    h("strong", { class: "error" }, `Failed at ${describeShare(one)}. `), ...renderError(one.failure));
}

function progressCells(one) {
  const rate = isStalled(one) ? 0 : measureRate(one);
  return [
    h("td", { "data-label": "from" }, ...(one.sources.length ? one.sources.flatMap((source, at) => [at ? ", " : "", node(source)]) : [h("span", { class: "few" }, "no source yet")])),
    h("td", { class: "share" }, h("progress", { max: one.size || 1, value: one.done }), h("span", { class: "number" }, ` ${describeShare(one)}`)),
    h("td", { class: "number" }, isStalled(one) ? h("span", { class: "few" }, "stalled") : rate ? `${bytes(rate)}/s` : ""),
    h("td", { class: "number", "data-label": rate ? "time left" : null }, rate ? duration((one.size - one.done) / rate) : "")];
}
