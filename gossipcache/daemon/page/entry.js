// The details panel for one entry: its metadata, copies, versions and files.

import { call, entryPath } from "./api.js";
import { address, age, bytes, currentPrefix, formatCount, h, node, safeText, show } from "./elements.js";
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

// Render `entry` in `panel`, or hide the panel if `entry` is null.
export async function draw(panel, entry) {
  panel.hidden = entry === null;
  if (entry === null) return;
  const key = JSON.stringify(entry);
  if (panel.dataset.entry !== key) {
    panel.dataset.entry = key;
    panel.onclick = act;
    shown = null;
    panel.replaceChildren(...title(entry), h("p", { class: "faint" }, "Loading…"));
    panel.scrollTop = 0;
  }
  const query = { tag: entry.tag };
  const [found, past] = await Promise.allSettled([
    call("GET", entryPath(entry), { query }), call("GET", entryPath(entry, "history"), { query }),
  ]);
  if (panel.dataset.entry !== key) return; // The selection changed while we were waiting.
  // Without a holder, only the history says which version this is.
  const latest = past.value?.versions.at(-1);
  const recorded = latest && { ...entry, holders: [], digest: latest.digest, version: latest.version, recordVersion: latest.version };
  shown = found.value ? { ...found.value, recordVersion: latest?.version } : recorded;
  const details = () => [...title(entry), ...(found.value ? about(found.value) : missing(found.reason)),
    ...(past.value ? versions(past.value.versions) : []), ...files(found.value)];
  show(panel, ...details());
  if (found.value && needsListing(found.value)) {
    await loadListing(found.value);
    if (panel.dataset.entry === key) show(panel, ...details());
  }
}

// Listing a directory that is not cached starts a download, which may evict other files, so the
// user has to request it.
function needsListing({ kind, digest, local }) {
  return kind !== "file" && listing.digest !== digest && (local.complete || requestedDigest === digest);
}

async function loadListing({ name, tag, digest }) {
  requestedDigest = null;
  try {
    const response = await call("GET", entryPath({ name }, "files"), { query: { tag, digest, timeout_s: 10 } });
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

function title(entry) {
  return [h("header", {}, h("h2", {}, safeText(entry.name), entry.tag ? safeText(entry.tag, { class: "tag" }) : null),
    h("a", { class: "close", href: address({ prefix: currentPrefix() }), "aria-label": "Close" }, "×"))];
}

function missing(error) {
  const isLost = error.code === "unreachable"; // The content may be lost for good, so allow deleting the entry.
  return [h("p", { class: "error" }, ...renderError(error)),
    isLost ? h("div", { class: "actions" }, button("remove")) : null];
}

function button(key, entry) {
  const { title, needsWrite } = ACTIONS[key];
  return h("button", {
    "data-do": key, "data-key": key, class: `${needsWrite ? "write" : ""} ${key === "remove" ? "danger" : ""}`,
  }, key === "pin" && entry.local.pinned ? "Unpin" : title);
}

function about(entry) {
  const called = (id) => node({ node: id, name: entry.names[id] ?? id });
  const facts = {
    Size: `${bytes(entry.size)} in ${formatCount(entry.pieces, "piece")}`,
    Kind: entry.kind === "tree" ? "directory" : entry.kind,
    Digest: h("code", {}, entry.digest),
    "Written by": called(entry.publisher),
    Record: h("span", {}, ...[entry.owner, ...entry.replicas].filter(Boolean).flatMap((id, at) => [at ? ", " : "", called(id)])),
    Expires: entry.expires_at ? new Date(entry.expires_at * 1000).toLocaleString() : "never",
  };
  const offered = Object.keys(ACTIONS).filter((key) => key !== "replace" || entry.kind !== "tree");
  return [
    h("div", { class: "actions" }, ...offered.map((key) => button(key, entry))),
    ...entry.warnings.map((text) => h("p", { class: "note" }, sentence(text))),
    h("dl", {}, ...Object.entries(facts).flatMap(([term, fact]) => [h("dt", {}, term), h("dd", {}, fact)])),
    h("h3", {}, `Copies (${entry.holders.filter((one) => one.complete).length})`),
    entry.holders.length ? h("ul", { class: "holding" }, ...entry.holders.map((one) => holder(one, entry)))
      : h("p", { class: "error" }, "No machine that is online has a copy."),
  ];
}

function holder(one, entry) {
  const state = one.reachable ? (one.complete ? "good" : "warn") : "bad";
  const said = !one.reachable ? "not responding" : one.complete ? "complete" : `${Math.floor((100 * one.pieces) / entry.pieces)} %`;
  return h("li", { "data-key": one.node }, h("span", { class: `dot ${state}` }), safeText(one.name, { title: `${one.node} at ${one.address}` }),
    one.complete ? null : h("progress", { max: entry.pieces, value: one.pieces }), h("span", { class: "number" }, said));
}

function versions(all) {
  const newestFirst = all.toReversed();
  const [current] = newestFirst;
  // Only the previous content is retained, and a deletion removes that too.
  const previous = current?.digest ? newestFirst.find((one) => one.digest !== current.digest) : null;
  return [h("h3", {}, "Versions"), h("ol", { class: "versions" }, ...newestFirst.map((one) => h("li", { "data-key": one.version },
    h("span", { title: `version ${one.version}` }, one.digest ? "written by " : "deleted by ", safeText(one.publisher_name, { title: one.publisher })),
    one.digest && one === current ? h("span", { class: "tag" }, "current") : null,
    one.digest && one === previous ? h("button", { class: "primary write", "data-do": "rollback" }, "Roll back…") : null,
    h("span", { class: "number" }, age(one.at, " ago")), one.digest ? h("code", {}, one.digest) : null)))];
}

function quoteForShell(word) {
  return /^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", `'"'"'`)}'`;
}

function formatListCommand(entry) {
  const words = ["gossipcache", "ls", "--files"];
  if (entry.tag) words.push("-t", entry.tag);
  if (entry.name.startsWith("-")) words.push("--");
  return `'${[...words, entry.name].map(quoteForShell).join(" ")}'`;
}

function files(entry) {
  if (entry?.kind !== "tree") return [];
  if (listing.digest !== entry.digest) return [h("h3", {}, "Files"), h("button", { "data-do": "list", "data-key": "list" }, "List files")];
  if (!listing.files.length) return [];
  const hidden = listing.files.length - MAX_FILES;
  return [h("h3", {}, `Files (${listing.files.length.toLocaleString("en")})`),
    h("ul", { class: "files" }, ...listing.files.slice(0, MAX_FILES).map(({ path, size }) => h("li", { "data-key": path },
      h("button", { "data-do": "save", "data-path": path }, safeText(path)), h("span", { class: "number" }, bytes(size))))),
    hidden > 0 ? h("p", { class: "faint" }, `To list the other ${hidden.toLocaleString("en")}, run ${formatListCommand(entry)}.`) : null];
}
