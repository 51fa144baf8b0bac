// The cluster's health in the header, and the warnings above every view.

import { call } from "./api.js";
import { duration, formatCount, h, node, safeText, show } from "./elements.js";

const health = document.querySelector("#health");

export async function refresh(signal) {
  const [{ members }, overview, status] = await Promise.all([
    call("GET", "members", { signal }),
    call("GET", "overview", { query: { schedulers_only: true }, signal }),
    call("GET", "status", { signal }),
  ]);
  const problems = [...overview.problems, ...overview.copy_warnings, ...overview.build_problems];
  const away = members.filter((one) => one.state === "dead" || one.state === "suspect").length;
  const alive = members.filter((one) => one.state === "alive").length;
  document.title = `${status.name} · gossipcache`;
  showState(away || problems.length ? "warn" : "good",
    away ? `${alive} of ${formatCount(alive + away, "machine")} online` : `${formatCount(alive, "machine")} online`,
    h("span", { class: "here" }, "on ", node({ node: status.id, name: status.name })));
  show(document.querySelector("#notes"),
    ...problems.map((one) => h("p", { class: "note" }, h("strong", {}, safeText(one.message)), safeText(one.hint))));
}

// Replace a state that may no longer be true.
export function showUnknown({ error, ageSeconds }) {
  if (error) showState("bad", error.message);
  else showState("warn", `no response for ${duration(ageSeconds)}`);
}

function showState(level, text, detail = null) {
  show(health, h("span", { class: `dot ${level}` }), h("span", { class: "state", title: text }, text), detail);
}
