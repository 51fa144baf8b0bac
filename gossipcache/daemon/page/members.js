// The Machines view: zones, the scheduler ring and a table of the members.

import { call } from "./api.js";
import { formatCount, h, safeText, scrollableTable, show } from "./elements.js";
import { describeState, renderBuild } from "./machine.js";

const COLOURS = 8; // See `.part-0` and so on in console.css.

let overview, rows;

export function frame() {
  overview = h("div", { class: "cards" });
  rows = h("tbody");
  return [overview, scrollableTable("members", ["Machine", "State", "Build", "Zone", "Role", "Records", "Address"], rows)];
}

export async function refresh(_query, signal) {
  const [{ members }, ring, local] = await Promise.all(["members", "ring", "status"].map((path) => call("GET", path, { signal })));
  members.sort((a, b) => describeState(b).rank - describeState(a).rank || a.zone.localeCompare(b.zone)
    || a.name.localeCompare(b.name, "en", { numeric: true }));
  const shares = new Map(ring.schedulers.map((one, at) => [one.id, { ...one, colour: at % COLOURS }]));
  show(overview, zones(members), drawn([...shares.values()]));
  show(rows, ...members.map((one) => row(one, shares.get(one.id), local.build)));
}

function row(member, share, localBuild) {
  const { level, text } = describeState(member);
  return h("tr", { "data-key": member.id },
    h("th", { scope: "row" }, safeText(member.name), " ", h("code", { title: member.id }, member.id.slice(0, 12))),
    h("td", {}, h("span", { class: `dot ${level}` }), text),
    renderBuild(member, localBuild),
    h("td", {}, member.zone ? safeText(member.zone) : h("span", { class: "faint" }, "none")),
    h("td", {}, member.roles.includes("scheduler") ? "scheduler" : "peer"),
    h("td", { class: "number" }, share ? percent(share.share) : ""),
    h("td", {}, h("code", {}, member.address)));
}

function zones(members) {
  if (!members.some((one) => one.zone)) return null;
  const found = Map.groupBy(members.filter((one) => one.state !== "left"), (one) => one.zone);
  const lines = [...found].map(([zone, all]) => {
    const alive = all.filter((one) => one.state === "alive").length;
    return h("li", { "data-key": `zone ${zone}` }, h("span", { class: `dot ${alive === all.length ? "good" : "warn"}` }),
      zone ? safeText(zone) : "no zone", h("span", { class: "number" }, alive === all.length ? formatCount(alive, "machine") : `${alive} of ${all.length} online`));
  });
  return h("section", { "data-key": "zones" }, h("h2", {}, "Zones"), h("ul", {}, ...lines));
}

// Draw the ring as a donut chart, merging each scheduler's arcs into one.
function drawn(shares) {
  let from = 0;
  const arcs = shares.map((one) => {
    const arc = h("circle", { class: `part-${one.colour}`, r: 15.915, cx: 21, cy: 21, pathLength: 100,
      "stroke-dasharray": `${Math.max(0.1, one.share * 100 - 0.8)} 100`, "stroke-dashoffset": -from },
    h("title", {}, `${one.name}: ${percent(one.share)}`));
    from += one.share * 100;
    return arc;
  });
  const lines = shares.slice(0, COLOURS).map((one) => h("li", { "data-key": one.id },
    h("span", { class: `dot part-${one.colour}` }), safeText(one.name), h("span", { class: "number" }, percent(one.share))));
  const more = shares.length > COLOURS ? h("li", { class: "faint" }, `and ${shares.length - COLOURS} more`) : null;
  return h("section", { class: "ring", "data-key": "ring" }, h("h2", {}, "Scheduler ring"),
    h("div", {}, h("svg", { viewBox: "0 0 42 42", "aria-hidden": "true" }, ...arcs), h("ul", {}, ...lines, more)));
}

function percent(share) {
  return `${(share * 100).toFixed(share < 0.1 ? 1 : 0)} %`;
}
