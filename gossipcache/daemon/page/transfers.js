// The Transfers view: downloads in progress and their sources.

import { call } from "./api.js";
import { bytes, formatCount, duration, h, named, node, scrollableTable, show, incompleteWarning } from "./elements.js";

export const backoffFactor = 2; // A slow response means a slow scheduler, not a busy node.

const RATE_WINDOW_MS = 30000; // The window over which rates are averaged.

let summary, rows, rest;
const measured = new Map(); // Recent progress samples for each transfer.

export function frame() {
  summary = h("p", { class: "summary", role: "status" });
  rows = h("tbody");
  rest = h("div", { class: "rest" });
  measured.clear();
  return [summary, scrollableTable("transfers", ["Name", "To", "From", "Progress", "Rate", "Time left"], rows, rest)];
}

export async function refresh(_query, signal) {
  const { transfers, silent } = await call("GET", "transfers", { signal });
  const drawn = transfers.map(row);
  const keys = new Set(drawn.map((one) => one.dataset.key));
  for (const key of measured.keys()) if (!keys.has(key)) measured.delete(key);
  show(summary, formatCount(transfers.length, "transfer"));
  show(rows, ...drawn);
  show(rest, incompleteWarning("transfers", silent), transfers.length ? null
    : h("p", { class: "empty" }, "No transfers in progress. Small files finish too quickly to appear here."));
}

function row(transfer) {
  const key = JSON.stringify([transfer.name, transfer.tag, transfer.node.node]);
  const share = transfer.pieces_present / transfer.pieces;
  const done = Math.round(transfer.size * share);
  const rate = rateOf(key, done);
  return h("tr", { "data-key": key },
    h("th", { scope: "row" }, named(transfer)),
    h("td", { "data-label": "to" }, node(transfer.node)),
    h("td", { "data-label": "from" }, ...(transfer.sources.length ? transfer.sources.flatMap((one, at) => [at ? ", " : "", node(one)]) : [h("span", { class: "few" }, "no source yet")])),
    h("td", { class: "share" }, h("progress", { max: transfer.pieces, value: transfer.pieces_present }), h("span", { class: "number" }, ` ${Math.floor(share * 100)} % of ${bytes(transfer.size)}`)),
    h("td", { class: "number" }, rate ? `${bytes(rate)}/s` : ""),
    h("td", { class: "number", "data-label": rate ? "time left" : null }, rate ? duration((transfer.size - done) / rate) : ""));
}

function rateOf(key, done) {
  const now = performance.now();
  const past = (measured.get(key) ?? []).filter((one) => one.at > now - RATE_WINDOW_MS && one.done <= done); // It may have started over.
  measured.set(key, [...past, { at: now, done }]);
  return past.length ? (1000 * (done - past[0].done)) / (now - past[0].at) : 0;
}
