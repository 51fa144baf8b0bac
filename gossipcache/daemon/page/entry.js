// The details panel for one entry: its metadata, copies, versions and files.

import { callEntry, isEntry } from "./api.js";
import { address, age, announceChange, bytes, createMatcher, currentPrefix, formatCount, h, node, safeText, show } from "./elements.js";
import * as actions from "./actions.js";
import { fail, renderError, sentence } from "./dialogs.js";
import { save } from "./downloads.js";
import { replace } from "./uploads.js";

const PAGE_FILES = 500; // Files rendered initially, and added by each "Show more".
const MAX_FILES_WITHOUT_SEARCH = 10;

const NOT_AN_ENTRY = { code: "not_found", message: "no file or directory is imported under this name", hint: "" };

const ACTIONS = {
  save: { title: "Download", run: save },
  replace: { title: "Replace…", run: replace, needsWrite: true },
  push: { title: "Push…", run: actions.push, needsWrite: true },
  pin: { title: "Pin", run: actions.pin, needsWrite: true },
  rollback: { title: "Roll back…", run: actions.rollBack, needsWrite: true },
  remove: { title: "Delete…", run: actions.remove, needsWrite: true },
};

let shown = null; // The latest response, which the action buttons operate on.
let listing = {}; // The files of the directory with this digest, which never change.
let requestedDigest = null;
let fileSearch = "";
let drawnFiles = PAGE_FILES;
let redraw = null; // Renders the latest response again.

// Render `entry` in `panel`, or hide the panel if `entry` is null.
export async function draw(panel, entry, signal) {
  const key = JSON.stringify(entry);
  if (panel.dataset.entry !== key) {
    panel.dataset.entry = key;
    select(panel, entry);
  }
  if (entry === null) return;
  const [found, past] = await Promise.allSettled([loadStat(entry, signal), callEntry("GET", entry, "history", { signal })]);
  if (signal.aborted) return;
  const [stat, history] = [found.value, past.value];
  // Without a holder, only the history says which version this is.
  shown = { ...entry, holders: [], digest: history?.versions.at(-1)?.digest, ...stat, history };
  redraw = () => show(panel, ...title(entry), ...(stat ? about(shown) : missing(found.reason, history)),
    ...(history ? versions(history) : []), ...files(stat));
  redraw();
  if (stat && needsListing(stat)) {
    await loadListing(stat, signal);
    if (!signal.aborted) redraw();
  }
}

function select(panel, entry) {
  shown = null;
  panel.hidden = entry === null;
  if (entry === null) return;
  panel.onclick = act;
  panel.oninput = onSearch;
  [fileSearch, drawnFiles] = ["", PAGE_FILES];
  panel.replaceChildren(...title(entry), h("p", { class: "faint" }, "Loading…"));
  panel.scrollTop = 0;
  panel.focus();
}

async function loadStat(entry, signal) {
  const stat = await callEntry("GET", entry, "", { signal });
  if (!isEntry(stat)) throw NOT_AN_ENTRY; // The actions would apply to the directory that contains it.
  return stat;
}

// Listing a directory that is not cached starts a download, which may evict other files, so the
// user has to request it.
function needsListing({ kind, digest, local }) {
  return kind !== "file" && listing.digest !== digest && (local.complete || requestedDigest === digest);
}

async function loadListing(entry, signal) {
  const { digest } = entry;
  try {
    const response = await callEntry("GET", entry, "files", { query: { digest, timeout_s: 10 }, signal });
    listing = { digest, files: response.files };
  } catch (error) {
    if (signal.aborted) return; // The next refresh asks again.
    fail(error);
  }
  requestedDigest = null;
}

function onSearch(event) {
  [fileSearch, drawnFiles] = [event.target.value, PAGE_FILES];
  redraw();
}

async function act(event) {
  const { do: chosen, path } = event.target.closest("button")?.dataset ?? {};
  if (!chosen || !shown) return;
  if (chosen === "list") {
    requestedDigest = shown.digest;
    announceChange();
    return;
  }
  if (chosen === "more") {
    drawnFiles += PAGE_FILES;
    redraw();
    return;
  }
  try {
    await ACTIONS[chosen].run(shown, path);
  } catch (error) {
    if (!error.code) throw error;
    fail(error);
  }
}

function title(entry) {
  return [h("header", {}, h("h2", {}, safeText(entry.name), entry.tag ? safeText(entry.tag, { class: "tag" }) : null),
    h("a", { class: "close", href: address({ prefix: currentPrefix() }), "aria-label": "Close" }, "×"))];
}

function missing(error, history) {
  const isLost = error.code === "unreachable"; // The content may be lost for good, so allow deleting the entry.
  return [h("p", { class: "error" }, ...renderError(error)),
    isLost && history ? h("div", { class: "actions" }, button("remove")) : null];
}

function button(key, entry) {
  const { title, needsWrite } = ACTIONS[key];
  return h("button", {
    "data-do": key, "data-key": key, class: `${needsWrite ? "write" : ""} ${key === "remove" ? "danger" : ""}`,
  }, key === "pin" && entry.local.pinned ? "Unpin" : title);
}

// Only with the history can a change be limited to the version that is shown.
function listActions({ kind, history }) {
  if (!history) return ["save", "push", "pin"];
  return kind === "tree" ? ["save", "push", "pin", "remove"] : ["save", "replace", "push", "pin", "remove"];
}

function about(entry) {
  const called = (id) => node({ node: id, name: entry.names[id] ?? id });
  const facts = {
    Size: `${bytes(entry.size)} in ${formatCount(entry.pieces, "piece")}`,
    Kind: entry.is_spread ? "spread directory" : entry.kind === "tree" ? "directory" : entry.kind,
    Digest: h("code", {}, entry.digest),
    "Written by": called(entry.publisher),
    Record: h("span", {}, ...[entry.owner, ...entry.replicas].filter(Boolean).flatMap((id, at) => [at ? ", " : "", called(id)])),
    Expires: entry.expires_at ? new Date(entry.expires_at * 1000).toLocaleString() : "never",
  };
  return [
    h("div", { class: "actions" }, ...listActions(entry).map((key) => button(key, entry))),
    ...entry.warnings.map((text) => h("p", { class: "note" }, sentence(text))),
    h("dl", {}, ...Object.entries(facts).flatMap(([term, fact]) => [h("dt", {}, term), h("dd", {}, fact)])),
    h("h3", {}, `Copies (${entry.fewest_copies ?? entry.holders.filter((one) => one.complete).length})`),
    entry.holders.length ? h("ul", { class: "holding" }, ...entry.holders.map((one) => holder(one, entry)))
      : h("p", { class: "error" }, "No machine that is online has a copy."),
  ];
}

function holder(one, entry) {
  const state = one.reachable ? (one.complete || entry.is_spread ? "good" : "warn") : "bad";
  const share = entry.is_spread ? bytes(one.size) : `${Math.floor((100 * one.pieces) / entry.pieces)} %`;
  const said = !one.reachable ? "not responding" : one.complete ? "complete" : share;
  return h("li", { "data-key": one.node }, h("span", { class: `dot ${state}` }), safeText(one.name, { title: `${one.node} at ${one.address}` }),
    one.complete ? null : h("progress", { max: entry.pieces, value: one.pieces }), h("span", { class: "number" }, said));
}

function versions({ versions: all, current, previous }) {
  const newestFirst = all.toReversed();
  return [h("h3", {}, "Versions"), h("ol", { class: "versions" }, ...newestFirst.map((one) => h("li", { "data-key": one.version },
    h("span", { title: `version ${one.version}` }, one.digest ? "written by " : "deleted by ", safeText(one.publisher_name, { title: one.publisher })),
    one.version === current ? h("span", { class: "tag" }, "current") : null,
    current !== null && one.version === previous ? button("rollback") : null,
    h("span", { class: "number" }, age(one.at, " ago")), one.digest ? h("code", {}, one.digest) : null)))];
}

function files(entry) {
  if (entry?.kind !== "tree") return [];
  if (listing.digest !== entry.digest) return [h("h3", {}, "Files"), h("button", { "data-do": "list", "data-key": "list" }, "List files")];
  if (!listing.files.length) return [];
  const matches = createMatcher(fileSearch);
  const found = fileSearch ? listing.files.filter(({ path }) => matches(path)) : listing.files;
  const total = listing.files.length.toLocaleString("en");
  return [h("h3", { "data-key": "files" }, `Files (${fileSearch ? `${found.length.toLocaleString("en")} of ` : ""}${total})`),
    listing.files.length > MAX_FILES_WITHOUT_SEARCH ? h("input", { type: "search", "data-key": "search", placeholder: "Search this directory",
      "aria-label": "Search this directory", autocomplete: "off", spellcheck: "false", value: fileSearch }) : null,
    h("ul", { class: "files", "data-key": "paths" }, ...found.slice(0, drawnFiles).map(({ path, size }) => h("li", { "data-key": path },
      h("button", { "data-do": "save", "data-path": path }, safeText(path)), h("span", { class: "number" }, bytes(size))))),
    found.length > drawnFiles ? h("button", { class: "more", "data-do": "more", "data-key": "more" },
      `Show more (${(found.length - drawnFiles).toLocaleString("en")} left)`) : null];
}
