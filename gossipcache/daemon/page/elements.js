// DOM helpers. Names are untrusted, so all text is inserted as text nodes, never as HTML.

const SVG = "http://www.w3.org/2000/svg";
const SVG_TAGS = new Set(["svg", "path", "circle", "title"]);

// Create an element. Null and false attributes are omitted; `on…` adds a listener.
export function h(tag, attributes = {}, ...children) {
  const element = SVG_TAGS.has(tag) ? document.createElementNS(SVG, tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (value !== null && value !== undefined && value !== false) {
      element.setAttribute(name, value === true ? "" : value);
    }
  }
  element.append(...children.flat().filter((child) => child !== null && child !== undefined));
  return element;
}

// Reconcile the children of `parent` with `fresh`, matching rows by `data-key`. Existing elements
// are reused to preserve focus. That discards the listeners in `fresh`, so content that is refreshed
// uses links and `data-do` instead.
export function show(parent, ...fresh) {
  const focused = document.activeElement;
  const hadFocus = parent.contains(focused);
  reconcile(parent, fresh);
  if (!hadFocus || focused === document.activeElement) return;
  // Moving an element blurs it. If it is gone, the keyboard continues from its container.
  const successor = focused.isConnected ? focused : parent.closest("[tabindex]");
  successor?.focus({ preventScroll: true });
}

function reconcile(parent, fresh) {
  const keyed = new Map();
  for (const child of parent.children) if (child.dataset.key) keyed.set(child.dataset.key, child);
  let at = parent.firstChild;
  for (const wanted of fresh.flat().filter((one) => one !== null)) {
    const next = typeof wanted === "string" ? document.createTextNode(wanted) : wanted;
    const key = next.dataset?.key;
    const old = key ? keyed.get(key) : at;
    if (old && old.nodeName === next.nodeName && old.dataset?.key === key) {
      if (old === at) at = at.nextSibling;
      else parent.insertBefore(old, at);
      if (!old.isEqualNode(next)) update(old, next);
    } else parent.insertBefore(next, at);
  }
  while (at) {
    const after = at.nextSibling;
    at.remove();
    at = after;
  }
}

function update(old, next) {
  if (old.nodeType !== Node.ELEMENT_NODE) {
    old.data = next.data;
    return;
  }
  for (const { name } of [...old.attributes]) if (!next.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of next.attributes) old.setAttribute(name, value);
  reconcile(old, [...next.childNodes]);
}

// Have the current view load its data again.
export function announceChange() {
  dispatchEvent(new Event("changed"));
}

// Return a function that tells whether a text has all the words of `search`.
// It ignores case and accents, whether or not they are composed.
export function createMatcher(search) {
  const fold = (text) => text.toLowerCase().normalize("NFD").replace(/[\u0300-\u036f]/g, "").normalize("NFC");
  const words = fold(search).split(/\s+/);
  return (text) => {
    const folded = fold(text);
    return words.every((word) => folded.includes(word));
  };
}

// Formatting

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];

// Format a size as `format_size` does for the commands.
export function bytes(count) {
  let unit = 0;
  while (count >= 1024 && unit < UNITS.length - 1) {
    count /= 1024;
    unit += 1;
  }
  return `${count.toFixed(unit ? 1 : 0)} ${UNITS[unit]}`;
}

export function formatCount(count, one, more = `${one}s`) {
  return `${count.toLocaleString("en")} ${count === 1 ? one : more}`;
}

const STEPS = [[60, "s"], [60, "min"], [24, "h"], [365, "d"], [Infinity, "y"]];

export function duration(seconds) {
  let count = Math.max(0, seconds);
  for (const [size, unit] of STEPS) {
    if (count < size) return `${Math.floor(count)} ${unit}`;
    count /= size;
  }
  return "";
}

// Render the age of a Unix timestamp, with the exact time as a tooltip.
export function age(at, after = "") {
  const exact = new Date(at * 1000);
  return h("time", { datetime: exact.toISOString(), title: exact.toLocaleString() },
    duration(Date.now() / 1000 - at) + after);
}

// Render a node's name, with its id as a tooltip.
export function node({ node: id, name: called }) {
  return safeText(called === id ? id.slice(0, 12) : called, { title: id });
}

// Render an untrusted name, escaping control characters that could hide or reorder text.
export function safeText(text, attributes = {}) {
  const shown = text.replace(/[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu, (one) => `\\u{${one.codePointAt(0).toString(16)}}`);
  return h("bdi", { title: shown, ...attributes }, shown);
}

export function entryTitle({ name, tag }) {
  return h("strong", {}, safeText(tag ? `${name} tag ${tag}` : name));
}

// Render a link to an entry, followed by its tag.
// The link omits `prefix`, and stays in the listing of that prefix.
export function named({ name, tag }, attributes = {}, prefix = "") {
  return h("div", { class: "named" }, h("a", { href: address({ prefix, name, tag }), ...attributes }, safeText(name.slice(prefix.length) || name)),
    tag ? safeText(tag, { class: "tag" }) : null);
}

// Return the URL fragment of the listing of `prefix`, with the entry selected if there is a `name`.
export function address({ prefix, name, tag }) {
  return `#/entries?${new URLSearchParams({ ...(prefix && { prefix }), ...(name && { name, tag }) })}`;
}

export function currentPrefix() {
  return new URLSearchParams(location.hash.split("?")[1]).get("prefix") ?? "";
}

// Render a scrollable table, with `rest` below its rows.
export function scrollableTable(kind, titles, rows, rest = null) {
  return h("div", { class: "scroll" }, h("table", { class: kind },
    h("thead", {}, h("tr", {}, ...titles.map((title) => h("th", { scope: "col" }, title)))), rows), rest);
}

// Render a warning that the list of `what` may be incomplete, if any scheduler did not respond.
export function incompleteWarning(what, silent) {
  if (!silent.length) return null;
  return h("p", { class: "note" }, `Some ${what} may be missing because these schedulers are not responding: `,
    ...silent.flatMap((one, at) => [at ? ", " : "", node(one)]));
}
