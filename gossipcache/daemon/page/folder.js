// The bar above the files of a folder: its size, whether it is whole, and its actions.

import * as actions from "./actions.js";
import { callFolder } from "./api.js";
import { fail, renderError } from "./dialogs.js";
import { bytes, formatCount, h, safeText, show } from "./elements.js";

const MAX_NAMED_FILES = 3;
const ACTIONS = { push: actions.pushFolder, remove: actions.removeFolder };

let bar;
let folder = null; // Its name and tag.
let tags = [];
let shown = null; // The latest response, which the action buttons operate on.
let problem = null;
let loading = null; // The controller of the request that is running.

export function frame() {
  bar = h("div", { class: "folder", role: "group", "aria-label": "Folder", hidden: true, onclick: act, onchange: onTagChange });
  select(null);
  return bar;
}

export function hide() {
  select(null);
}

// Show the folder `name`. As for the commands, each tag of its `entries` is a folder of its own.
// The node lists all of it for each check, so one that `isLarge` is checked only when it is opened.
export function refresh(name, entries, { isLarge }) {
  tags = [...new Set(entries.filter((one) => one.kind !== "mirror").map((one) => one.tag))].sort();
  if (!name || !tags.length) hide();
  else if (folder?.name !== name || !tags.includes(folder.tag)) select({ name, tag: tags[0] });
  else if (!loading && !(isLarge && shown)) load();
}

function select(wanted) {
  loading?.abort();
  [folder, shown, problem, loading] = [wanted, null, null, null];
  bar.hidden = folder === null;
  if (folder === null) return;
  draw();
  load();
}

// Nobody waits for this, because probing a silent holder must not hold up the list.
async function load() {
  loading = new AbortController();
  const { signal } = loading;
  const [{ value, reason }] = await Promise.allSettled([callFolder("GET", folder, "", { signal })]);
  if (signal.aborted) return;
  [shown, problem, loading] = [value ? { ...value.stat, digest: value.digest } : null, reason, null];
  draw();
}

function onTagChange(event) {
  select({ ...folder, tag: event.target.value });
}

async function act(event) {
  const action = ACTIONS[event.target.closest("button")?.dataset.do];
  if (!action || !shown) return;
  try {
    await action(shown, { hasOtherTags: tags.length > 1 });
  } catch (error) {
    if (!error.code) throw error;
    fail(error);
  }
  if (folder && !loading) load();
}

function draw() {
  const options = tags.map((tag) => h("option", { value: tag, "data-key": `tag ${tag}`, selected: tag === folder.tag },
    tag ? `tag ${safeText(tag).textContent}` : "no tag"));
  show(bar, tags.some(Boolean) ? h("select", { "aria-label": "Tag", "data-key": "tag" }, ...options) : null,
    h("p", { "data-key": "state" }, ...describeState()),
    shown && h("button", { class: "write", "data-do": "push", "data-key": "push" }, "Push folder…"),
    shown && h("button", { class: "write danger", "data-do": "remove", "data-key": "remove" }, "Delete folder…"));
}

function describeState() {
  if (problem) return [h("span", { class: "error" }, ...renderError(problem))];
  if (!shown) return [h("span", { class: "faint" }, "Checking the copies…")];
  const { name, size, files, unavailable, fewest_copies: copies } = shown;
  if (!unavailable.length) {
    return [h("span", { class: `dot ${copies < 2 ? "warn" : "good"}` }), h("strong", {}, "Whole. "),
      `${bytes(size)} in ${formatCount(files, "entry", "entries")}, with at least ${formatCount(copies, "copy", "copies")} of each.`];
  }
  const names = unavailable.slice(0, MAX_NAMED_FILES).flatMap((one, at) => [at ? ", " : "", safeText(one.slice(name.length))]);
  const others = unavailable.length - MAX_NAMED_FILES;
  return [h("span", { class: "dot bad" }), h("strong", { class: "error" }, "Not whole. "),
    `${bytes(size)} in ${formatCount(files, "entry", "entries")}. Without a reachable copy: `, ...names, others > 0 ? ` and ${others.toLocaleString("en")} more.` : "."];
}
