// The Files view: a table of all tasks, with a details panel for the selected one.

import { call } from "./api.js";
import { address, age, bytes, formatCount, h, named, node, show, incompleteWarning } from "./elements.js";
import { importFile } from "./actions.js";
import { draw as drawTask } from "./task.js";

const MAX_TASKS = 20000; // Beyond this many tasks, search falls back to a prefix query on the node.
const PAGE_ROWS = 200; // Rows rendered initially, and added by each "Show more".

const COLUMNS = {
  name: { title: "Name", compare: (a, b) => compareText(a.cid, b.cid) || compareText(a.tag, b.tag) },
  size: { title: "Size", compare: (a, b) => b.size - a.size },
  copies: { title: "Copies", compare: (a, b) => a.copies - b.copies },
  publisher: { title: "Publisher", compare: (a, b) => compareText(a.publisher.name, b.publisher.name) },
  age: { title: "Age", compare: (a, b) => b.created_at - a.created_at },
};

let search, summary, head, rows, rest, panel;
let tasks = [];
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
  head = h("tr");
  rows = h("tbody");
  rest = h("div", { class: "rest" });
  panel = h("aside", { "aria-label": "File details", hidden: true });
  const table = h("table", { class: "tasks", onkeydown: onKey }, h("thead", { onclick: onSort }, head), rows);
  return [h("div", { class: "columns" },
    h("section", { class: "list" },
      h("div", { class: "toolbar" }, search, summary, h("button", { class: "primary write", onclick: () => importFile() }, "Import…")),
      h("div", { class: "scroll" }, table, rest)),
    panel)];
}

export async function refresh(query) {
  chosen = query.has("cid") ? { cid: query.get("cid"), tag: query.get("tag") ?? "" } : null;
  draw();
  await Promise.all([drawTask(panel, chosen), load()]);
}

async function load() {
  const prefix = isComplete ? "" : search.value.trim();
  const found = [];
  let page = { next: ["", ""] };
  for (let after = {}; page.next && found.length < MAX_TASKS; after = { after_cid: page.next[0], after_tag: page.next[1] }) {
    page = await call("GET", "tasks", { query: { all: true, prefix, ...after } });
    found.push(...page.tasks);
    if (found.length > tasks.length) {
      tasks = found;
      draw();
    }
    if (!page.next) break;
  }
  tasks = found;
  isComplete = !prefix && !page.next;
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
  const link = event.target.closest("tbody a") && event.target.closest("tr")[step]?.querySelector("a");
  if (!link) return;
  event.preventDefault();
  link.focus();
}

addEventListener("keydown", (event) => {
  if (event.key === "Escape" && chosen && !document.querySelector("dialog")) close();
});

function close() {
  const { cid, tag } = chosen;
  location.hash = "#/tasks";
  [...rows.querySelectorAll("a")].find((link) => link.hash === address({ cid, tag }))?.focus();
}

function draw() {
  const words = search.value.toLowerCase().split(/\s+/).filter(Boolean);
  const found = words.length ? tasks.filter((task) => matchesSearch(task, words)) : [...tasks];
  const { compare } = COLUMNS[order];
  found.sort(isReversed ? (a, b) => compare(b, a) : compare);
  const size = found.reduce((sum, task) => sum + task.size, 0);
  const count = words.length && isComplete ? `${found.length.toLocaleString("en")} of ${formatCount(tasks.length, "file")}` : formatCount(found.length, "file");
  show(summary, `${count}${isComplete ? "" : " and more"} · ${bytes(size)}`);
  show(head, ...Object.entries(COLUMNS).map(([column, { title }]) => h("th", {
    scope: "col", class: column, "aria-sort": column === order ? (isReversed ? "descending" : "ascending") : null,
  }, h("button", { "data-do": column }, title))));
  show(rows, ...found.slice(0, drawn).map(row));
  show(rest, ...notes(found));
}

function notes(found) {
  const elements = [incompleteWarning("files", silent)];
  if (!found.length) elements.push(search.value ? h("p", { class: "empty" }, "No matching files.") : empty());
  if (found.length > drawn) {
    elements.push(h("button", { class: "more", "data-key": "more", onclick: () => { drawn += PAGE_ROWS; draw(); } },
      `Show more (${(found.length - drawn).toLocaleString("en")} left)`));
  }
  if (!isComplete) elements.push(h("p", { class: "note" }, `Only the first ${tasks.length.toLocaleString("en")} files are listed. To find others, type the start of a name.`));
  return elements;
}

function empty() {
  return h("div", { class: "empty" }, h("h2", {}, "No files yet"),
    h("p", {}, "Files imported on any node appear here. To add one, run:"), h("pre", {}, "gossipcache import FILE"));
}

function row(task) {
  const isChosen = chosen !== null && address(task) === address(chosen);
  return h("tr", { "data-key": task.task_id, class: isChosen && "chosen" },
    h("th", { scope: "row" }, named(task, { "aria-current": isChosen && "true" })),
    h("td", { class: "size number" }, bytes(task.size)),
    h("td", { class: "copies" }, h("span", { class: `number${task.copies < 2 ? " few" : ""}` }, task.copies), " ",
      h("span", { class: "holders" }, ...task.holders.flatMap((one, at) => [at ? ", " : "", node(one)]))),
    h("td", { class: "publisher" }, node(task.publisher)),
    h("td", { class: "age number" }, age(task.created_at)));
}

function matchesSearch(task, words) {
  const text = `${task.cid} ${task.tag} ${task.publisher.name}`.toLowerCase();
  return words.every((word) => text.includes(word));
}

function compareText(a, b) {
  return a < b ? -1 : Number(a > b);
}
