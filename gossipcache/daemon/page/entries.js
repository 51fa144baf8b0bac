// The Files view: a table of the entries under a prefix, with a details panel for the selected one.

import { call } from "./api.js";
import { address, age, announceChange, bytes, createMatcher, formatCount, h, incompleteWarning, named, node, safeText, show } from "./elements.js";
import { draw as drawEntry } from "./entry.js";
import * as folder from "./folder.js";
import { importFile } from "./uploads.js";

const MAX_ENTRIES = 20000; // Beyond this many entries, search falls back to a prefix query on the node.
const PAGE_ROWS = 200; // Rows rendered initially, and added by each "Show more".
const KINDS = { tree: "directory", mirror: "mirrored" };

const COLUMNS = {
  name: { title: "Name", compare: (a, b) => compareText(a.name, b.name) || compareText(a.tag, b.tag) },
  kind: { title: "Kind", compare: (a, b) => compareText(describeKind(a), describeKind(b)) },
  size: { title: "Size", compare: (a, b) => b.size - a.size },
  copies: { title: "Copies", compare: (a, b) => a.copies - b.copies },
  publisher: { title: "Written by", compare: (a, b) => compareText(a.publisher.name, b.publisher.name) },
  age: { title: "Age", compare: (a, b) => b.created_at - a.created_at },
};

let search, breadcrumbs, summary, head, rows, rest, panel;
let prefix = ""; // Empty, or ends with a slash.
let entries = [];
let isLoaded = false; // Whether `entries` is a response for `prefix`.
let isComplete = true;
let silent = [];
let order = "name";
let isReversed = false;
let drawn = PAGE_ROWS;
let chosen = null;

export function frame() {
  search = h("input", { type: "search", placeholder: "Search files  /", "aria-label": "Search files", autocomplete: "off",
    spellcheck: "false", oninput: onSearch, onkeydown: onArrowKey });
  summary = h("span", { class: "summary", role: "status" });
  breadcrumbs = h("div", { class: "breadcrumbs", role: "navigation", "aria-label": "Prefix" });
  head = h("tr");
  rows = h("tbody");
  rest = h("div", { class: "rest" });
  panel = h("aside", { "aria-label": "File details", tabindex: -1, hidden: true });
  const table = h("table", { class: "entries", tabindex: -1 }, h("thead", { onclick: onSort }, head), rows);
  chosen = null;
  return [h("div", { class: "columns" },
    h("section", { class: "list" },
      h("div", { class: "toolbar" }, search, summary, h("button", { class: "primary write", onclick: () => importFile(prefix) }, "Import…")),
      breadcrumbs, folder.frame(),
      h("div", { class: "scroll", onkeydown: onArrowKey }, table, rest)),
    panel)];
}

export async function refresh(query, signal) {
  const previous = chosen;
  chosen = query.has("name") ? { name: query.get("name"), tag: query.get("tag") ?? "" } : null;
  if (prefix !== (query.get("prefix") ?? "")) {
    prefix = query.get("prefix") ?? "";
    entries = entries.filter((entry) => entry.name.startsWith(prefix));
    isLoaded = false;
    folder.hide();
    search.value = "";
    drawn = PAGE_ROWS;
  }
  draw();
  const drawing = drawEntry(panel, chosen, signal);
  if (previous && !chosen) focusRow(previous);
  await Promise.all([drawing, load(signal)]);
}

async function load(signal) {
  const typed = isComplete ? "" : search.value.trim();
  const found = [];
  const lastPages = [];
  // The node compares bytes, so we ask for each way to encode accents.
  for (const start of new Set([typed, typed.normalize("NFC"), typed.normalize("NFD")])) {
    lastPages.push(await loadPages(prefix + start, found, signal));
  }
  entries = found;
  isLoaded = true;
  isComplete = !typed && !lastPages[0].next;
  silent = lastPages[0].silent;
  if (!typed) folder.refresh(prefix, entries, { isLarge: !isComplete });
  draw();
}

// Append the entries whose names begin with `start` to `found`, and return the last page.
async function loadPages(start, found, signal) {
  const mirrored = await call("GET", "mirrored", { query: { prefix: start }, signal });
  found.push(...mirrored.entries);
  let after = {};
  for (;;) {
    const page = await call("GET", "entries", { query: { all: true, prefix: start, ...after }, signal });
    found.push(...page.entries);
    if (!page.next || found.length >= MAX_ENTRIES) return page;
    if (found.length > entries.length) {
      entries = [...found];
      draw();
    }
    after = { after_name: page.next[0], after_tag: page.next[1] };
  }
}

function onSearch() {
  drawn = PAGE_ROWS;
  draw();
  if (!isComplete) announceChange();
}

function onSort(event) {
  const column = event.target.closest("button")?.dataset.do;
  if (!column) return;
  isReversed = column === order && !isReversed;
  order = column;
  draw();
}

// The arrow keys move between the search box, the rows and "Show more".
function onArrowKey(event) {
  const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
  if (!step || event.isComposing) return;
  const stops = [search, ...rows.querySelectorAll("a"), ...rest.querySelectorAll("button")];
  const position = Math.max(0, stops.indexOf(event.target)); // The table and its head count as the top.
  event.preventDefault();
  stops[position + step]?.focus();
}

addEventListener("keydown", (event) => {
  const isPanelOpen = chosen !== null && panel.isConnected;
  if (event.key === "Escape" && isPanelOpen && !document.querySelector("dialog")) location.hash = address({ prefix });
});

// Focus the row of an entry, or the table if it has none.
function focusRow({ name, tag }) {
  const wanted = address({ prefix, name, tag });
  const link = [...rows.querySelectorAll("a")].find((one) => one.hash === wanted);
  (link ?? rows.parentElement).focus();
}

function draw() {
  const isSearching = search.value.trim() !== "";
  const matches = createMatcher(search.value);
  const found = isSearching ? entries.filter((entry) => matches(`${entry.name} ${entry.tag} ${entry.publisher.name}`)) : [...entries];
  const { compare } = COLUMNS[order];
  const items = isSearching ? found : groupByPrefix(found);
  items.sort((a, b) => Boolean(b.members) - Boolean(a.members) || (isReversed ? compare(b, a) : compare(a, b)));
  const size = found.reduce((sum, entry) => sum + entry.size, 0);
  const count = isSearching && isComplete ? `${found.length.toLocaleString("en")} of ${formatCount(entries.length, "name")}` : countKinds(found);
  show(summary, isLoaded ? `${count}${isComplete ? "" : " and more"} · ${bytes(size)}` : "Loading…");
  show(head, ...Object.entries(COLUMNS).map(([column, { title }]) => h("th", {
    scope: "col", class: column, "aria-sort": column === order ? (isReversed ? "descending" : "ascending") : null,
  }, h("button", { "data-do": column }, title))));
  breadcrumbs.hidden = !prefix;
  show(breadcrumbs, ...renderBreadcrumbs());
  show(rows, ...items.slice(0, drawn).map((item) => (item.members ? prefixRow(item) : row(item))));
  show(rest, ...notes(items));
}

// Replace the entries whose names agree up to the next slash by one summary. A prefix that
// covers a single name is not worth a click, so that name is listed with its full path.
function groupByPrefix(found) {
  const groups = Map.groupBy(found, ({ name }) => name.slice(0, name.indexOf("/", prefix.length) + 1));
  return [...groups].flatMap(([shared, members]) => {
    if (!shared || members.every((entry) => entry.name === members[0].name)) return members;
    const newest = members.reduce((a, b) => (b.created_at > a.created_at ? b : a));
    const size = members.reduce((sum, entry) => sum + entry.size, 0);
    const copies = members.reduce((fewest, entry) => Math.min(fewest, isLost(entry) ? 0 : entry.copies || 1), Infinity);
    return { ...newest, name: shared, tag: "", size, copies, members };
  });
}

function renderBreadcrumbs() {
  const parts = prefix.split("/").slice(0, -1);
  return [h("a", { href: address({}) }, "All files"), ...parts.flatMap((part, index) => [" / ",
    h("a", { href: address({ prefix: `${parts.slice(0, index + 1).join("/")}/` }) }, safeText(part))])];
}

function notes(found) {
  const elements = [incompleteWarning("files", silent)];
  if (isLoaded && !found.length) elements.push(search.value || prefix ? h("p", { class: "empty" }, "No matching files.") : empty());
  if (found.length > drawn) {
    elements.push(h("button", { class: "more", "data-key": "more", onclick: () => { drawn += PAGE_ROWS; draw(); } },
      `Show more (${(found.length - drawn).toLocaleString("en")} left)`));
  }
  if (!isComplete) elements.push(h("p", { class: "note" }, `Only the first ${entries.length.toLocaleString("en")} files are listed. To find others, type the start of a name.`));
  return elements;
}

function empty() {
  return h("div", { class: "empty" }, h("h2", {}, "No files yet"),
    h("p", {}, "Files imported on any machine appear here. To add one, run:"), h("pre", {}, "gossipcache import FILE"));
}

function prefixRow({ name, size, copies, members, publisher, created_at: createdAt }) {
  const lostCount = members.filter(isLost).length;
  return h("tr", { "data-key": name, class: "prefix" },
    h("th", { scope: "row" }, h("div", { class: "named" }, h("a", { href: address({ prefix: name }) }, safeText(name.slice(prefix.length))),
      h("span", { class: "count" }, countKinds(members)))),
    h("td", { class: "kind" }),
    h("td", { class: "size number" }, bytes(size)),
    h("td", { class: "copies" }, ...(lostCount ? [h("strong", { class: "error" }, `${lostCount.toLocaleString("en")} missing`)]
      : [renderCopies(copies), members.some((entry) => entry.copies > copies) ? h("span", { class: "holders" }, " or more") : null])),
    h("td", { class: "publisher" }, node(publisher)),
    h("td", { class: "age number" }, age(createdAt)));
}

function row(entry) {
  const isChosen = chosen !== null && address(entry) === address(chosen);
  // A mirrored model, image or bucket stands for many files, so it has no details to link to.
  const title = entry.kind === "mirror" ? h("div", { class: "named" }, safeText(entry.name.slice(prefix.length)))
    : named(entry, { "aria-current": isChosen && "true" }, prefix);
  return h("tr", { "data-key": `${entry.kind} ${entry.entry_id}`, class: isChosen && "chosen" },
    h("th", { scope: "row" }, title),
    h("td", { class: "kind" }, describeKind(entry)),
    h("td", { class: "size number" }, bytes(entry.size)),
    h("td", { class: "copies" }, isLost(entry) ? h("strong", { class: "error" }, "missing") : renderCopies(entry.copies), " ",
      h("span", { class: "holders" }, entry.is_spread && entry.holders.length ? "spread over " : "", ...entry.holders.flatMap((one, at) => [at ? ", " : "", node(one)]))),
    h("td", { class: "publisher" }, node(entry.publisher)),
    h("td", { class: "age number" }, age(entry.created_at)));
}

// An empty file needs no copy, and a mirror fetches its files again.
function isLost({ copies, size, kind }) {
  return !copies && size > 0 && kind !== "mirror";
}

function renderCopies(count) {
  return h("span", { class: `number${count < 2 ? " few" : ""}` }, count);
}

function describeKind({ kind }) {
  return KINDS[kind] ?? "file";
}

// Return a text such as "2 files, 1 directory".
function countKinds(all) {
  const { file, directory, mirrored } = Object.groupBy(all, describeKind);
  const counts = [];
  if (file) counts.push(formatCount(file.length, "file"));
  if (directory) counts.push(formatCount(directory.length, "directory", "directories"));
  if (mirrored) counts.push(formatCount(mirrored.length, "mirrored", "mirrored"));
  return counts.join(", ") || "0 files";
}

function compareText(a, b) {
  return a < b ? -1 : Number(a > b);
}
