// The Changes view: recent imports, replacements and deletions.

import { call } from "./api.js";
import { age, formatCount, h, named, node, scrollableTable, show, incompleteWarning } from "./elements.js";

const STATES = { published: "good", replaced: "warn", deleted: "bad" };

let summary, rows, rest;

export function frame() {
  summary = h("p", { class: "summary" });
  rows = h("tbody");
  rest = h("div", { class: "rest" });
  return [summary, scrollableTable("changes", ["Age", "Machine", "Change", "Name", "Digest"], rows, rest)];
}

export async function refresh(_query, signal) {
  const { changes, silent, is_truncated: isTruncated } = await call("GET", "changes", { signal });
  show(summary, formatCount(changes.length, "change"), isTruncated ? ". Older changes are not listed." : "");
  show(rows, ...changes.map(row));
  show(rest, incompleteWarning("changes", silent),
    changes.length ? null : h("p", { class: "empty" }, "No changes yet."));
}

function row(change) {
  return h("tr", { "data-key": JSON.stringify([change.name, change.tag, change.version]) },
    h("td", { class: "number" }, age(change.at)),
    h("td", {}, node(change.node)),
    h("td", {}, h("span", { class: `dot ${STATES[change.action]}` }), change.action),
    h("th", { scope: "row" }, named(change)),
    h("td", {}, h("code", { title: change.digest }, change.digest.slice(0, 23))));
}
