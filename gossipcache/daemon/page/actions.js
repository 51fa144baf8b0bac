// Actions on an entry that move no content through the browser: push, pin, roll back and delete.

import { NodeError, call, callEntry, makeChangedError } from "./api.js";
import { fail, form, notify } from "./dialogs.js";
import { address, announceChange, bytes, currentPrefix, entryTitle, formatCount, h, safeText } from "./elements.js";

export async function push(entry) {
  const { members } = await call("GET", "members");
  const holders = listCompleteHolders(entry);
  const alive = members.filter((one) => one.state === "alive");
  const zones = [...new Set(alive.map((one) => one.zone).filter(Boolean))].sort();
  const choices = [
    ["all", "all machines"],
    ...zones.map((zone) => [`zone=${zone}`, `zone ${zone}`]),
    ...alive.filter((one) => !holders.includes(one.id)).map((one) => [one.id, one.name]),
  ];
  return form({
    title: "Push to other machines",
    about: h("span", {}, "A push cannot be stopped once it has started. Copy ", entryTitle(entry), " to:"),
    fields: [h("fieldset", { class: "choices" }, ...choices.map(([value, text]) => h("label", {}, h("input", { type: "checkbox", name: "to", value }), safeText(text))))],
    submit: "Push",
    run: async (values, job) => {
      if (!values.has("to")) throw new NodeError({ code: "usage", message: "cannot push: no machine is selected", hint: "" });
      const { copies } = await callEntry("POST", entry, "push", {
        body: { to: values.getAll("to") },
        onProgress: (news) => job.report(h("progress", { max: news.total_bytes || 1, value: news.done_bytes }),
          h("span", {}, news.waits_for || `${bytes(news.done_bytes)} of ${bytes(news.total_bytes)}`)),
      });
      announceChange();
      await reportPush(entry, copies);
    },
  });
}

// `copies` covers only the targets of the push, so the other holders have to be looked up.
async function reportPush(entry, copies) {
  const { complete = [], missing = [] } = Object.groupBy(copies, (one) => one.state);
  for (const one of missing) fail({ message: `cannot push to ${one.name}: ${one.cause}`, hint: "" });
  if (!complete.length) return;
  const latest = await callEntry("GET", entry).catch(() => entry); // The push has succeeded anyway.
  const holders = new Set([...listCompleteHolders(latest), ...complete.map((one) => one.node)]);
  notify(`${formatCount(holders.size, "machine has", "machines have")} `, entryTitle(entry), ".");
}

function listCompleteHolders(entry) {
  return entry.holders.filter((one) => one.complete && one.reachable).map((one) => one.node);
}

export async function pin(entry) {
  const [method, no_wait] = entry.local.pinned ? ["DELETE", false] : ["PUT", true];
  await callEntry(method, entry, "pin", { query: { no_wait } });
  notify(entryTitle(entry), entry.local.pinned ? " is no longer pinned." : " is pinned on this machine.");
  announceChange();
}

export function rollBack(entry) {
  return form({
    title: "Roll back?",
    about: h("span", {}, "The previous version of ", entryTitle(entry), " will become current on all machines. Roll back again to undo this."),
    submit: "Roll back",
    run: async () => {
      await callEntry("POST", entry, "rollback", { body: { version: entry.history.current } }).catch(explainFailedCondition);
      notify("Rolled back ", entryTitle(entry), ".");
      announceChange();
    },
  });
}

export function remove(entry) {
  const copies = entry.holders.length ? ` (${formatCount(entry.holders.length, "copy", "copies")})` : ""; // Unreachable ones are not listed.
  const panelAddress = location.hash;
  return form({
    title: "Delete everywhere?",
    about: h("span", {}, entryTitle(entry), ` will be deleted from all machines${copies}. This cannot be undone.`),
    submit: "Delete",
    isDangerous: true,
    run: async () => {
      // The digest alone would also match the same content, imported again to restore it.
      const query = { digest: entry.digest, record_version: entry.history.record_version };
      const result = await callEntry("DELETE", entry, "", { query }).catch(explainFailedCondition);
      const late = result.copies.filter((one) => !one.dropped).map((one) => one.name);
      notify("Deleted ", entryTitle(entry), ".", late.length ? ` These machines will remove their copies later: ${late.join(", ")}.` : "");
      if (location.hash === panelAddress) location.hash = address({ prefix: currentPrefix() });
      announceChange();
    },
  });
}

// The request named the version that was shown, so these codes mean that it is no longer current.
function explainFailedCondition(error) {
  throw ["conflict", "condition", "outdated", "not_found"].includes(error.code) ? makeChangedError() : error;
}
