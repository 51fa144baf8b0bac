// A machine's state and build, in the words of `gossipcache status`.

import { h, safeText } from "./elements.js";

// The higher the rank, the more a machine needs attention.
export const STATES = {
  left: { rank: 0, level: "off", text: "stopped" },
  alive: { rank: 1, level: "good", text: "online" },
  suspect: { rank: 3, level: "warn", text: "not responding" },
  dead: { rank: 4, level: "bad", text: "offline" },
};

export function describeState(member) {
  if (member.is_incompatible) return { ...STATES.dead, text: "incompatible" };
  if (member.disk_fault) return { ...STATES.dead, text: `disk ${member.disk_fault}` };
  return STATES[member.state];
}

// Render a table cell, which is marked if the member is online with another build than `localBuild`.
export function renderBuild({ state, release, build }, localBuild) {
  if (!build) return h("td", { class: "faint" }, "–");
  const text = `${release} (${build})`;
  const isMixed = state === "alive" && build !== localBuild;
  if (!isMixed) return h("td", { class: "build" }, safeText(text));
  return h("td", { class: "build" }, h("mark", {}, safeText(text, { title: `The machine that serves this page runs build ${localBuild}.` })));
}
