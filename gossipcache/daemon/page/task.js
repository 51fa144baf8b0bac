// The details panel for one task: its metadata, copies, versions and files.

import { call, taskPath } from "./api.js";
import { address, age, bytes, currentPrefix, formatCount, h, name, node, show } from "./elements.js";
import * as actions from "./actions.js";
import { fail, renderError, sentence } from "./dialogs.js";

const MAX_FILES = 500;

const ACTIONS = {
  save: { title: "Download", run: actions.save },
  replace: { title: "Replace…", run: actions.replace, needsWrite: true },
  push: { title: "Push…", run: actions.push, needsWrite: true },
  pin: { title: "Pin", run: actions.pin, needsWrite: true },
  remove: { title: "Delete…", run: actions.remove, needsWrite: true },
};

let shown = null; // The latest response, which the action buttons operate on.
let listing = {}; // The files of the directory with this digest, which never change.
let requestedDigest = null;

// Render `task` in `panel`, or hide the panel if `task` is null.
export async function draw(panel, task) {
  panel.hidden = task === null;
  if (task === null) return;
  const key = JSON.stringify(task);
  if (panel.dataset.task !== key) {
    panel.dataset.task = key;
    panel.onclick = act;
    shown = null;
    panel.replaceChildren(...title(task), h("p", { class: "faint" }, "Loading…"));
    panel.scrollTop = 0;
  }
  const query = { tag: task.tag };
  const [found, past] = await Promise.allSettled([
    call("GET", taskPath(task), { query }), call("GET", taskPath(task, "history"), { query }),
  ]);
  if (panel.dataset.task !== key) return; // The selection changed while we were waiting.
  shown = found.value ?? (past.value ? { ...task, holders: [] } : null);
  const details = () => [...title(task), ...(found.value ? about(found.value) : missing(found.reason)),
    ...(past.value ? versions(past.value.versions) : []), ...files(found.value)];
  show(panel, ...details());
  if (found.value && needsListing(found.value)) {
    await loadListing(found.value);
    if (panel.dataset.task === key) show(panel, ...details());
  }
}

// Listing a directory that is not cached starts a download, which may evict other files, so the
// user has to request it.
function needsListing({ kind, digest, local }) {
  return kind !== "file" && listing.digest !== digest && (local.complete || requestedDigest === digest);
}

async function loadListing({ cid, tag, digest }) {
  requestedDigest = null;
  try {
    const response = await call("GET", taskPath({ cid }, "files"), { query: { tag, digest, timeout_s: 10 } });
    listing = { digest, files: response.files };
  } catch (error) {
    fail(error);
  }
}

function act(event) {
  const { do: chosen, path } = event.target.closest("button")?.dataset ?? {};
  if (!chosen || !shown) return;
  if (chosen === "rollback") actions.rollBack(shown);
  else if (chosen === "list") {
    requestedDigest = shown.digest;
    dispatchEvent(new Event("changed"));
  } else ACTIONS[chosen].run(shown, path);
}

function title(task) {
  return [h("header", {}, h("h2", {}, name(task.cid), task.tag ? name(task.tag, { class: "tag" }) : null),
    h("a", { class: "close", href: address({ prefix: currentPrefix() }), "aria-label": "Close" }, "×"))];
}

function missing(error) {
  const isLost = error.code === "unreachable"; // The content may be lost for good, so allow deleting the entry.
  return [h("p", { class: "error" }, ...renderError(error)),
    isLost ? h("div", { class: "actions" }, button("remove")) : null];
}

function button(key, task) {
  const { title, needsWrite } = ACTIONS[key];
  return h("button", {
    "data-do": key, "data-key": key, class: `${needsWrite ? "write" : ""} ${key === "remove" ? "danger" : ""}`,
  }, key === "pin" && task.local.pinned ? "Unpin" : title);
}

function about(task) {
  const called = (id) => node({ node: id, name: task.names[id] ?? id });
  const facts = {
    Size: `${bytes(task.size)} in ${formatCount(task.pieces, "piece")}`,
    Kind: task.kind === "tree" ? "directory" : task.kind,
    Digest: h("code", {}, task.digest),
    "Published by": called(task.publisher),
    Record: h("span", {}, ...[task.owner, ...task.replicas].filter(Boolean).flatMap((id, at) => [at ? ", " : "", called(id)])),
    Expires: task.expires_at ? new Date(task.expires_at * 1000).toLocaleString() : "never",
  };
  return [
    h("div", { class: "actions" }, ...Object.keys(ACTIONS).map((key) => button(key, task))),
    ...task.warnings.map((text) => h("p", { class: "note" }, sentence(text))),
    h("dl", {}, ...Object.entries(facts).flatMap(([term, fact]) => [h("dt", {}, term), h("dd", {}, fact)])),
    h("h3", {}, `Copies (${task.holders.filter((one) => one.complete).length})`),
    task.holders.length ? h("ul", { class: "holding" }, ...task.holders.map((one) => holder(one, task)))
      : h("p", { class: "error" }, "No reachable node has a copy."),
  ];
}

function holder(one, task) {
  const state = one.reachable ? (one.complete ? "good" : "warn") : "bad";
  const said = !one.reachable ? "unreachable" : one.complete ? "complete" : `${Math.floor((100 * one.pieces) / task.pieces)} %`;
  return h("li", { "data-key": one.node }, h("span", { class: `dot ${state}` }), name(one.name, { title: `${one.node} at ${one.address}` }),
    one.complete ? null : h("progress", { max: task.pieces, value: one.pieces }), h("span", { class: "number" }, said));
}

function versions(all) {
  const newestFirst = all.toReversed();
  const [current] = newestFirst;
  // Only the previous content is retained, and a deletion removes that too.
  const previous = current?.digest ? newestFirst.find((one) => one.digest !== current.digest) : null;
  return [h("h3", {}, "Versions"), h("ol", { class: "versions" }, ...newestFirst.map((one) => h("li", { "data-key": one.version },
    h("span", { title: `version ${one.version}` }, one.digest ? "published by " : "deleted by ", name(one.name, { title: one.publisher })),
    one.digest && one === current ? h("span", { class: "tag" }, "current") : null,
    one.digest && one === previous ? h("button", { class: "write", "data-do": "rollback" }, "Roll back…") : null,
    h("span", { class: "number" }, age(one.at, " ago")), one.digest ? h("code", {}, one.digest) : null)))];
}

function quoteForShell(word) {
  return /^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", `'"'"'`)}'`;
}

function formatListCommand(task) {
  const words = ["gossipcache", "ls", "--files"];
  if (task.tag) words.push("-t", task.tag);
  if (task.cid.startsWith("-")) words.push("--");
  return `'${[...words, task.cid].map(quoteForShell).join(" ")}'`;
}

function files(task) {
  if (task?.kind !== "tree") return [];
  if (listing.digest !== task.digest) return [h("h3", {}, "Files"), h("button", { "data-do": "list", "data-key": "list" }, "List files")];
  if (!listing.files.length) return [];
  const hidden = listing.files.length - MAX_FILES;
  return [h("h3", {}, `Files (${listing.files.length.toLocaleString("en")})`),
    h("ul", { class: "files" }, ...listing.files.slice(0, MAX_FILES).map(({ path, size }) => h("li", { "data-key": path },
      h("button", { "data-do": "save", "data-path": path }, name(path)), h("span", { class: "number" }, bytes(size))))),
    hidden > 0 ? h("p", { class: "faint" }, `To list the other ${hidden.toLocaleString("en")}, run ${formatListCommand(task)}.`) : null];
}
