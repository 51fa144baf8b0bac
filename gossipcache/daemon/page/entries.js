// The Files view: a table of the entries under a prefix, with a details panel for the selected one.

import { call } from "./api.js";
import { address, age, bytes, formatCount, h, incompleteWarning, named, node, safeText, show } from "./elements.js";
import { importFile } from "./actions.js";
import { draw as drawEntry } from "./entry.js";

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
let isComplete = true;
let silent = [];
let order = "name";
let isReversed = false;
let drawn = PAGE_ROWS;
let chosen = null;

export function frame() {
  search = h("input", { type: "search", placeholder: "Search files  /", "aria-label": "Search files", autocomplete: "off",
    spellcheck: "false", oninput: onSearch });
  summary = h("span", { class: "summary", role: "status" });
  breadcrumbs = h("div", { class: "breadcrumbs", role: "navigation", "aria-label": "Prefix" });
  head = h("tr");
  rows = h("tbody");
  rest = h("div", { class: "rest" });
  panel = h("aside", { "aria-label": "File details", hidden: true });
  const table = h("table", { class: "entries", onkeydown: onKey }, h("thead", { onclick: onSort }, head), rows);
  return [h("div", { class: "columns" },
    h("section", { class: "list" },
      h("div", { class: "toolbar" }, search, summary, h("button", { class: "primary write", onclick: () => importFile(prefix) }, "Import…")),
      breadcrumbs,
      h("div", { class: "scroll" }, table, rest)),
    panel)];
}

export async function refresh(query) {
  chosen = query.has("name") ? { name: query.get("name"), tag: query.get("tag") ?? "" } : null;
  if (prefix !== (query.get("prefix") ?? "")) {
    prefix = query.get("prefix") ?? "";
    entries = entries.filter((entry) => entry.name.startsWith(prefix));
    search.value = "";
    drawn = PAGE_ROWS;
  }
  draw();
  await Promise.all([drawEntry(panel, chosen), load()]);
}

async function load() {
  const typed = isComplete ? "" : search.value.trim();
  const { entries: found } = await call("GET", "mirrored", { query: { prefix: prefix + typed } });
  let page = { next: ["", ""] };
  for (let after = {}; page.next && found.length < MAX_ENTRIES; after = { after_name: page.next[0], after_tag: page.next[1] }) {
    page = await call("GET", "entries", { query: { all: true, prefix: prefix + typed, ...after } });
    found.push(...page.entries);
    if (found.length > entries.length) {
      entries = found;
      draw();
    }
    if (!page.next) break;
  }
  entries = found;
  isComplete = !typed && !page.next;
  silent = page.silent;
  draw();
}

function onSearch() {
  drawn = PAGE_ROWS;
  draw();
  if (!isComplete) dispatchEvent(new Event("changed"));
}

function onSort(event) {
  const column = event.target.closest("button")?.dataset.do;
  if (!column) return;
  isReversed = column === order && !isReversed;
  order = column;
  draw();
}

// The arrow keys move between rows, and Escape closes the details panel.
function onKey(event) {
  const step = { ArrowDown: "nextElementSibling", ArrowUp: "previousElementSibling" }[event.key];
  let next = event.target.closest("tbody a") && event.target.closest("tr")[step];
  while (next && !next.querySelector("a")) next = next[step];
  const link = next?.querySelector("a");
  if (!link) return;
  event.preventDefault();
  link.focus();
}

addEventListener("keydown", (event) => {
  if (event.key === "Escape" && chosen && !document.querySelector("dialog")) close();
});

function close() {
  const { name, tag } = chosen;
  location.hash = address({ prefix });
  [...rows.querySelectorAll("a")].find((link) => link.hash === address({ prefix, name, tag }))?.focus();
}

function draw() {
  const words = search.value.toLowerCase().split(/\s+/).filter(Boolean);
  const found = words.length ? entries.filter((entry) => matchesSearch(entry, words)) : [...entries];
  const { compare } = COLUMNS[order];
  const items = words.length ? found : groupByPrefix(found);
  items.sort((a, b) => Boolean(b.members) - Boolean(a.members) || (isReversed ? compare(b, a) : compare(a, b)));
  const size = found.reduce((sum, entry) => sum + entry.size, 0);
  const count = words.length && isComplete ? `${found.length.toLocaleString("en")} of ${formatCount(entries.length, "name")}` : countKinds(found);
  show(summary, `${count}${isComplete ? "" : " and more"} · ${bytes(size)}`);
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
    const copies = members.reduce((fewest, entry) => Math.min(fewest, entry.copies), Infinity);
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
  if (!found.length) elements.push(search.value || prefix ? h("p", { class: "empty" }, "No matching files.") : empty());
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
  return h("tr", { "data-key": name, class: "prefix" },
    h("th", { scope: "row" }, h("div", { class: "named" }, h("a", { href: address({ prefix: name }) }, safeText(name.slice(prefix.length))),
      h("span", { class: "count" }, countKinds(members)))),
    h("td", { class: "kind" }),
    h("td", { class: "size number" }, bytes(size)),
    h("td", { class: "copies" }, h("span", { class: `number${copies < 2 ? " few" : ""}` }, copies),
      members.some((entry) => entry.copies > copies) ? h("span", { class: "holders" }, " or more") : null),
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
    h("td", { class: "copies" }, h("span", { class: `number${entry.copies < 2 ? " few" : ""}` }, entry.copies), " ",
      h("span", { class: "holders" }, ...entry.holders.flatMap((one, at) => [at ? ", " : "", node(one)]))),
    h("td", { class: "publisher" }, node(entry.publisher)),
    h("td", { class: "age number" }, age(entry.created_at)));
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

function matchesSearch(entry, words) {
  const text = `${entry.name} ${entry.tag} ${entry.publisher.name}`.toLowerCase();
  return words.every((word) => text.includes(word));
}

function compareText(a, b) {
  return a < b ? -1 : Number(a > b);
}
