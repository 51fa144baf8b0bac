// The Overview: four tiles, a table of machines, and a card for anything else worth saying.
// The cards come last, so that they never push the machines off a laptop's screen.

import { call } from "./api.js";
import { bytes, createMatcher, duration, formatCount, h, named, safeText, scrollableTable, show } from "./elements.js";
import { STATES, describeState, renderBuild } from "./machine.js";

export const backoffFactor = 2; // A slow response means a slow member, not a busy node.

const MAX_ROWS = 100;
const MAX_ROWS_WITHOUT_FILTER = 16;
const MIN_SCHEDULERS = 3;
const CONFLICT_NOTICE_DURATION_S = 3600;
const MAX_CONFLICTS = 50;
const MAX_CHART_POINTS = 61;
const MAX_USAGE_AGE_S = 60; // In a large cluster, the members take turns to report.
const DISK_INTERVAL_MS = 10000; // Measuring the disk takes a `stat` of every file.
const MIN_FREE_DISK_BYTES = 2 ** 30; // As in `doctor`.
const LOW_ON_DISK = { rank: 2, level: "warn", text: "low on disk" };

// Each column sorts by its key, in descending order unless the key is a string.
const COLUMNS = {
  Machine: (one) => one.name,
  State: (one) => one.status.rank,
  Build: (one) => `${one.release} ${one.build}`,
  "Cache size": (one) => one.usage?.store_bytes ?? -1,
  "Must stay": (one) => one.keptBytes ?? -1,
  "May go": (one) => one.usage?.evictable_bytes ?? -1,
  "Disk free": (one) => -(one.usage?.disk_free_bytes ?? Number.MAX_VALUE),
  Sent: (one) => one.sent[0],
  Received: (one) => one.received[0],
  Traffic: (one) => sum(one.sent) + sum(one.received),
  "Last contact": (one) => one.silence ?? -1,
};
const collator = new Intl.Collator("en", { numeric: true });

let tiles, cards, toolbar, search, summary, head, rows, rest, members, points, localBuild;
let sortedBy = "State";
let disk = null;
let isDiskDue = true;

export function frame() {
  tiles = h("div", { class: "tiles" });
  cards = h("div", { class: "cards" });
  search = h("input", { type: "search", placeholder: "Filter by name, zone, state or build", "aria-label": "Filter machines", oninput: showRows });
  summary = h("p", { class: "summary" });
  toolbar = h("div", { class: "toolbar", hidden: true }, search, summary);
  rows = h("tbody");
  rest = h("div", { class: "rest" });
  members = [];
  const sortButton = (title) => h("button", { onclick: () => { sortedBy = title; showRows(); } },
    ["Sent", "Received"].includes(title) ? h("span", { class: `dot ${title.toLowerCase()}` }) : null, title);
  const table = scrollableTable("nodes", Object.keys(COLUMNS).map(sortButton), rows, rest);
  head = table.querySelector("thead");
  return [tiles, toolbar, table, cards];
}

export async function refresh(_query, signal) {
  if (isDiskDue) measureDisk(); // We do not wait for it, because a hung disk must not hide the machines.
  const [overview, local] = await Promise.all([call("GET", "overview", { signal }), call("GET", "status", { signal })]);
  localBuild = local.build;
  const interval = overview.traffic_interval_s;
  members = overview.members.map((one) => describe(one, interval));
  // The charts reach back to the oldest traffic, in whole minutes.
  const oldest = members.reduce((most, one) => Math.max(most, one.sent.findLastIndex((sent, at) => sent || one.received[at])), 0);
  points = Math.min(MAX_CHART_POINTS, (Math.ceil(((oldest + 1) * interval) / 60) * 60) / interval + 1);
  const conflicts = listConflicts();
  const schedulers = countSchedulers();
  show(tiles, healthTile(overview, schedulers, conflicts), machinesTile(), cacheTile(local.id), throughputTile());
  show(cards, schedulersCard(overview, schedulers), conflictsCard(conflicts), diskCard(), mirrorsCard(), patchesCard());
  toolbar.hidden = members.length <= MAX_ROWS_WITHOUT_FILTER && !search.value;
  showRows();
}

async function measureDisk() {
  isDiskDue = false;
  disk = await call("GET", "usage", { query: { summary: true } }).catch(() => null);
  setTimeout(() => { isDiskDue = true; }, disk ? DISK_INTERVAL_MS : 0);
}

function describe(member, interval) {
  const { usage, state, failure } = member;
  const isResponding = state === "alive" && !failure && usage?.age_s < MAX_USAGE_AGE_S;
  // Rates are listed newest first. A responding node is assumed to have kept its rate since it reported.
  const missed = Math.floor((usage?.age_s ?? 0) / interval);
  const align = (rates = []) => Array.from({ length: MAX_CHART_POINTS },
    (_, at) => (at >= missed ? rates[at - missed] : isResponding && rates[0]) || 0);
  const [sent, received] = [align(usage?.send_rates), align(usage?.receive_rates)];
  const silence = member.offline_s ?? usage?.age_s ?? null;
  const keptBytes = usage ? usage.store_bytes - usage.evictable_bytes : null;
  return { ...member, keptBytes, isResponding, sent, received, silence, status: classify(member) };
}

// Gossip may count a machine as online although its last report failed, or gives cause for concern.
function classify(member) {
  const state = describeState(member);
  if (state !== STATES.alive) return state;
  if (member.failure) return STATES.suspect;
  const freeBytes = member.usage?.disk_free_bytes ?? Infinity;
  return freeBytes < MIN_FREE_DISK_BYTES ? LOW_ON_DISK : state;
}

// Several holders report the same conflict copy, and each lists only its latest ones.
function listConflicts() {
  const usages = members.filter((one) => one.usage?.age_s < CONFLICT_NOTICE_DURATION_S).map((one) => one.usage);
  const names = new Map(usages.flatMap((one) => one.conflicts).map(([name, tag]) => [JSON.stringify([name, tag]), { name, tag }]));
  return { names, count: usages.reduce((most, one) => Math.max(most, one.conflict_count), names.size) };
}

function isUp(member) {
  return member.state === "alive" && !member.failure;
}

function countSchedulers() {
  const present = members.filter((one) => one.state !== "left");
  const all = present.filter((one) => one.is_scheduler);
  const up = all.filter(isUp).length;
  const needed = present.length < MIN_SCHEDULERS ? 1 : MIN_SCHEDULERS;
  return { up, total: all.length, areTooFew: up < needed };
}

// Tiles

function healthTile(overview, schedulers, conflicts) {
  const { degraded, problems, build_problems: buildProblems } = overview;
  const { entries_without_copy: withoutCopy, entries_under_replicated: underReplicated } = overview;
  if (degraded === null) return tile("Health", "bad", "Unknown", "no scheduler responds");
  const troubled = members.filter((one) => ["warn", "bad"].includes(one.status.level));
  const causes = [...Map.groupBy(troubled, (one) => one.status.text)].map(([text, all]) => `${all.length} ${text}`);
  if (withoutCopy) causes.push(`${formatCount(withoutCopy, "file")} without a copy`);
  if (underReplicated) causes.push(`${formatCount(underReplicated, "file")} with too few copies`);
  if (schedulers.areTooFew) causes.push("too few schedulers");
  if (buildProblems.length) causes.push("mixed builds");
  if (conflicts.count) causes.push(formatCount(conflicts.count, "conflict"));
  if (problems.length && !causes.length) causes.push("see the warning above");
  if (degraded) return tile("Health", "bad", "Degraded", causes.join(", "));
  if (withoutCopy) return tile("Health", "bad", "Files missing", causes.join(", "));
  if (causes.length) return tile("Health", "warn", "Warning", causes.join(", "));
  return tile("Health", "good", "Healthy", "no problems found");
}

function machinesTile() {
  const present = members.filter((one) => one.state !== "left");
  const builds = new Set(members.filter((one) => one.state === "alive").map((one) => one.build));
  const mixed = builds.size > 1 ? `, running ${builds.size} builds` : "";
  return tile("Machines online", null, present.filter(isUp).length.toLocaleString("en"), `of ${present.length.toLocaleString("en")}${mixed}`);
}

function cacheTile(localId) {
  const title = "Cache size on this machine";
  const { usage, keptBytes } = members.find((one) => one.id === localId) ?? {};
  if (!usage) return tile(title, null, "–", "not measured yet");
  return tile(title, null, bytes(usage.store_bytes), `${bytes(keptBytes)} must stay, ${bytes(usage.evictable_bytes)} may go`);
}

function throughputTile() {
  // Every byte that one node receives, another has sent, so one series is enough.
  const total = Array.from({ length: points }, (_, at) => sum(members.map((one) => one.received[at])));
  const peak = Math.max(...total);
  return tile("Throughput", null, rate(total[0]), `recent peak ${rate(peak)}`, plot({ total }, peak));
}

function tile(title, level, value, detail, chart = null) {
  return h("section", { class: level, "data-key": title }, h("h2", {}, title),
    h("strong", {}, level && h("span", { class: `dot ${level}` }), value, chart), h("p", {}, detail));
}

// Cards

function schedulersCard({ epoch, degraded }, { up, total, areTooFew }) {
  if (!degraded && !areTooFew) return null;
  const outcome = degraded ? "Some names have no quorum, so changes to them are provisional." : "Another failure may cost some names their quorum.";
  return card("Schedulers", `${up} of ${total} online, in ring epoch ${epoch}. ${outcome}`);
}

function conflictsCard({ names, count }) {
  if (!count) return null;
  const items = [...names].slice(0, MAX_CONFLICTS).map(([key, entry]) => h("li", { "data-key": key }, named(entry)));
  return card("Conflicts", "These writes lost their name during a partition. Download or delete them.", h("ul", { class: "conflicts" }, ...items));
}

function diskCard() {
  const parts = Object.entries(disk?.by_reason ?? {}).map(([reason, size]) => `${bytes(size)} ${reason === "previous" ? "previous version" : reason}`);
  return parts.length ? card("What takes space here", `${bytes(disk.total_bytes)} used on disk: ${parts.join(", ")}`) : null;
}

function mirrorsCard() {
  const total = (key) => sum(members.map((one) => one.usage?.mirror[key] ?? 0));
  const [hits, downloads, fetched] = [total("hits"), total("hits") + total("misses"), total("origin_bytes")];
  if (!downloads && !fetched) return null;
  return card("Mirrors", `Served ${bytes(total("sent_bytes"))} and fetched ${bytes(fetched)} from origins. `
    + `${hits.toLocaleString("en")} of ${formatCount(downloads, "download")} came from the cache.`);
}

function patchesCard() {
  const total = (key) => sum(members.map((one) => one.usage?.patches[key] ?? 0));
  if (!total("rebuilt_bytes")) return null;
  return card("Patches", `Rebuilt ${bytes(total("rebuilt_bytes"))} of new versions from ${bytes(total("received_bytes"))} of patches.`);
}

function card(title, text, list = null) {
  return h("section", { "data-key": title }, h("h2", {}, title), h("p", { class: "faint" }, text), list);
}

// Charts

// Draw each series, newest first, in a unit square that the stylesheet stretches.
function plot(series, top) {
  const line = (rates) => `M${rates.slice(0, points).map((value, at) => `${(1 - at / (points - 1)).toFixed(3)} ${(1 - value / top).toFixed(3)}`).join("L")}`;
  return h("svg", { class: "plot", viewBox: "0 0 1 1", preserveAspectRatio: "none", "aria-hidden": "true" },
    ...Object.entries(series).filter(([, rates]) => rates.some(Boolean)).flatMap(([kind, rates]) =>
      [h("path", { class: `area ${kind}`, d: `${line(rates)}V1H1Z` }), h("path", { class: `line ${kind}`, d: line(rates) })]));
}

// The table

function showRows() {
  const matches = createMatcher(search.value);
  const found = members.filter((one) => matches(
    [one.name, one.zone, one.status.text, one.release, one.build, one.is_scheduler ? "scheduler" : "peer"].join(" ")));
  const key = COLUMNS[sortedBy];
  const compare = (a, b) => (typeof a === "string" ? collator.compare(a, b) : b - a);
  found.sort((a, b) => compare(key(a), key(b)) || collator.compare(a.name, b.name));
  for (const cell of head.querySelectorAll("th")) cell.ariaSort = cell.textContent === sortedBy ? "other" : null;
  const shown = found.slice(0, MAX_ROWS);
  const top = Math.max(1, ...shown.flatMap((one) => [...one.sent, ...one.received]));
  show(summary, `${found.length < members.length ? `${found.length} of ` : ""}${formatCount(members.length, "machine")}`);
  show(rows, ...shown.map((one) => row(one, top)));
  show(rest, found.length > MAX_ROWS ? h("p", { class: "more faint" }, `Filter or sort to see the other ${found.length - MAX_ROWS}.`) : null);
}

function row(member, top) {
  const { usage, status, isResponding, silence, keptBytes } = member;
  const number = (text) => h("td", { class: "number" }, text ?? h("span", { class: "faint" }, "–"));
  return h("tr", { "data-key": member.id, class: isResponding ? null : "stale" },
    h("th", { scope: "row" }, safeText(member.name, { title: member.id }), member.zone ? safeText(member.zone, { class: "count" }) : null),
    h("td", { title: member.failure || null }, h("span", { class: `dot ${status.level}` }), status.text),
    renderBuild(member, localBuild),
    h("td", {}, ...(usage ? [h("progress", { max: usage.quota_bytes || 1, value: usage.store_bytes }),
      `${bytes(usage.store_bytes)} `, h("span", { class: "faint" }, `of ${bytes(usage.quota_bytes)}`)] : ["–"])),
    number(usage && bytes(keptBytes)),
    number(usage && bytes(usage.evictable_bytes)),
    number(usage && usage.disk_free_bytes !== null ? bytes(usage.disk_free_bytes) : null),
    number(isResponding ? rate(member.sent[0]) : null),
    number(isResponding ? rate(member.received[0]) : null),
    h("td", {}, plot({ sent: member.sent, received: member.received }, top)),
    number(silence === null ? null : isResponding && silence < 3 ? "now" : `${duration(silence)} ago`));
}

function sum(values) {
  return values.reduce((total, value) => total + value, 0);
}

function rate(value) {
  return `${bytes(value)}/s`;
}
