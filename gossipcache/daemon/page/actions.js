// Actions on an entry or a folder that move no content through the browser: push, pin, roll back and delete.

import { NodeError, call, callEntry, callFolder, makeChangedError } from "./api.js";
import { fail, form, notify, warn } from "./dialogs.js";
import { address, announceChange, bytes, currentPrefix, entryTitle, formatCount, h, safeText } from "./elements.js";

export function push(entry) {
  return askForTargets(entry, listCompleteHolders(entry), async (options) => {
    const complete = reportMissing(await callEntry("POST", entry, "push", options));
    if (!complete.length) return;
    // The result covers only the targets of the push, so the other holders have to be looked up.
    const latest = await callEntry("GET", entry).catch(() => entry); // The push has succeeded anyway.
    const holders = new Set([...listCompleteHolders(latest), ...complete.map((one) => one.node)]);
    notify(`${formatCount(holders.size, "machine has", "machines have")} `, entryTitle(entry), ".");
  });
}

export function pushFolder(folder) {
  return askForTargets(folder, [], async (options) => {
    const complete = reportMissing(await callFolder("POST", folder, "push", options));
    if (complete.length) notify("Pushed ", entryTitle(folder), ` to ${formatCount(complete.length, "machine")}.`);
  });
}

// Offer the machines other than `holders`. `send` receives the options of the request.
async function askForTargets(entry, holders, send) {
  const { members } = await call("GET", "members");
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
      await send({
        body: { to: values.getAll("to") },
        onProgress: (news) => job.report(h("progress", { max: news.total_bytes || 1, value: news.done_bytes }),
          h("span", {}, news.waits_for || `${bytes(news.done_bytes)} of ${bytes(news.total_bytes)}`)),
      });
      announceChange();
    },
  });
}

// Report the targets that a push has missed, and return the others.
function reportMissing({ copies }) {
  const { complete = [], missing = [] } = Object.groupBy(copies, (one) => one.state);
  for (const one of missing) fail({ message: `cannot push to ${one.name}: ${one.cause}`, hint: "" });
  return complete;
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
  const count = entry.fewest_copies ?? entry.holders.length; // Unreachable ones are not listed.
  const copies = count ? ` (${formatCount(count, "copy", "copies")})` : "";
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

export function removeFolder(folder, { hasOtherTags }) {
  const folderAddress = location.hash;
  return form({
    title: "Delete everywhere?",
    about: h("span", {}, entryTitle(folder), ` will be deleted from all machines (${formatCount(folder.files, "entry", "entries")}, ${bytes(folder.size)}).`,
      hasOtherTags ? " Entries with other tags stay." : "", " This cannot be undone."),
    submit: "Delete",
    isDangerous: true,
    run: async () => {
      const { degraded } = await callFolder("DELETE", folder, "", { query: { digest: folder.digest } }).catch(explainFailedCondition);
      if (degraded) warn("Deleted ", entryTitle(folder), " provisionally, because too many machines are offline.");
      else notify("Deleted ", entryTitle(folder), ".");
      if (location.hash === folderAddress && !hasOtherTags) location.hash = address({ prefix: folder.name.replace(/[^/]*\/$/, "") });
      announceChange();
    },
  });
}

// The request named the version that was shown, so these codes mean that it is no longer current.
function explainFailedCondition(error) {
  throw ["conflict", "condition", "outdated", "not_found"].includes(error.code) ? makeChangedError() : error;
}
