// Actions on entries: download, import, replace, roll back, push, pin and delete.

import { call, entryPath, token, upload } from "./api.js";
import { fail, form, notify } from "./dialogs.js";
import { address, bytes, currentPrefix, formatCount, h, safeText } from "./elements.js";

function changed() {
  dispatchEvent(new Event("changed"));
}

function entryTitle(entry) {
  return h("strong", {}, safeText(entry.tag ? `${entry.name} tag ${entry.tag}` : entry.name));
}

// Download by submitting a form, because a link would expose the token in its URL.
export function save(entry, path = "") {
  const fields = { token: token.get(), name: entry.name, tag: entry.tag, path };
  const sent = h("form", { method: "post", action: "save", target: "saving", hidden: true },
    ...Object.entries(fields).map(([field, value]) => h("input", { type: "hidden", name: field, value })));
  document.body.append(sent);
  sent.submit();
  sent.remove();
  notify("Downloading ", entryTitle(entry), ".");
}

document.querySelector("#saving").addEventListener("load", (event) => {
  const text = event.target.contentDocument?.body.textContent; // Only error responses load in the frame.
  if (text) fail(JSON.parse(text).error);
});

export function importFile(prefix) {
  return send({ title: "Import a file", submit: "Import", target: { name: prefix, tag: "" } });
}

export function replace(entry) {
  return send({ title: "Replace content", submit: "Replace", target: entry, isNew: false, query: { replace: true, if_digest: entry.digest } });
}

function send({ title, submit, target: { name, tag }, isNew = true, query = {} }) {
  const fields = [
    h("label", { class: "file" }, "File", h("input", { type: "file", name: "file", required: true })),
    h("label", {}, "Name", h("input", { name: "name", value: name, readonly: !isNew, placeholder: "defaults to the content's digest", autocomplete: "off", spellcheck: "false" })),
    h("label", {}, "Tag", h("input", { name: "tag", value: tag, readonly: !isNew, placeholder: "none", autocomplete: "off", spellcheck: "false" })),
    h("label", {}, "Copies", h("input", { name: "copies", type: "number", min: 1, max: 1000, value: isNew && 2, placeholder: "unchanged" })),
    isNew ? h("label", { class: "tick" }, h("input", { type: "checkbox", name: "replace", value: "true" }), "Replace if the name already exists") : null,
  ];
  const about = isNew ? null : "The replacement is atomic. It fails if someone else replaces the content first.";
  return form({ title, about, fields, submit, run: async (values, progress, signal) => {
    const file = values.get("file");
    const wanted = { ...Object.fromEntries(["name", "tag", "copies", "replace"].map((field) => [field, values.get(field)])), path: file.name, ...query };
    const result = await upload(wanted, file, (done) => progress(
      h("progress", { max: file.size || 1, value: done }),
      h("span", {}, done < file.size ? `${bytes(done)} of ${bytes(file.size)}` : "Creating copies…"),
    ), signal).catch((error) => {
      if (isNew && error.code === "conflict") error.hint = "select the checkbox to replace it";
      throw error;
    });
    notify(isNew ? "Imported " : "Replaced ", entryTitle(result), `: ${bytes(result.size)}, ${formatCount(result.copies, "copy", "copies")}.`, ...result.warnings.map((one) => ` ${one}.`));
    changed();
  } });
}

export async function push(entry) {
  const { members } = await call("GET", "members");
  const holders = new Set(entry.holders.filter((one) => one.complete).map((one) => one.node));
  const alive = members.filter((one) => one.state === "alive");
  const zones = [...new Set(alive.map((one) => one.zone).filter(Boolean))].sort();
  const choices = [
    ["all", "all machines"],
    ...zones.map((zone) => [`zone=${zone}`, `zone ${zone}`]),
    ...alive.filter((one) => !holders.has(one.id)).map((one) => [one.id, one.name]),
  ];
  return form({
    title: "Push to other machines",
    about: h("span", {}, "Copy ", entryTitle(entry), " to:"),
    fields: [h("fieldset", { class: "choices" }, ...choices.map(([value, text]) => h("label", {}, h("input", { type: "checkbox", name: "to", value }), safeText(text))))],
    submit: "Push",
    run: async (values, progress) => {
      const result = await call("POST", entryPath(entry, "push"), {
        body: { tag: entry.tag, to: values.getAll("to") },
        onProgress: (news) => progress(h("progress", { max: news.total_bytes || 1, value: news.done_bytes }),
          h("span", {}, news.waits_for || `${bytes(news.done_bytes)} of ${bytes(news.total_bytes)}`)),
      });
      const missing = result.copies.filter((one) => one.state === "missing");
      notify(`${formatCount(result.copies.length - missing.length, "machine has", "machines have")} `, entryTitle(entry), ".");
      for (const one of missing) fail({ message: `${one.name} did not receive a copy: ${one.cause}`, hint: "" });
      changed();
    },
  });
}

export async function pin(entry) {
  try {
    const [method, no_wait] = entry.local.pinned ? ["DELETE", false] : ["PUT", true];
    await call(method, entryPath(entry, "pin"), { query: { tag: entry.tag, no_wait } });
    notify(entryTitle(entry), entry.local.pinned ? " is no longer pinned." : " is pinned on this machine.");
    changed();
  } catch (error) {
    fail(error);
  }
}

export function rollBack(entry) {
  return form({
    title: "Roll back?",
    about: h("span", {}, "The previous version of ", entryTitle(entry), " will become current on all machines. Roll back again to undo this."),
    submit: "Roll back",
    run: async () => {
      // With the version, the request fails if the entry has changed since it was displayed.
      await call("POST", entryPath(entry, "rollback"), { body: { tag: entry.tag, version: entry.version } });
      notify("Rolled back ", entryTitle(entry), ".");
      changed();
    },
  });
}

export function remove(entry) {
  return form({
    title: "Delete everywhere?",
    about: h("span", {}, entryTitle(entry), ` will be deleted from all machines (${formatCount(entry.holders.length, "copy", "copies")}). This cannot be undone.`),
    submit: "Delete",
    isDangerous: true,
    run: async () => {
      const result = await call("DELETE", entryPath(entry), { query: { tag: entry.tag, digest: entry.digest ?? null } });
      const late = result.copies.filter((one) => !one.dropped).map((one) => one.name);
      notify("Deleted ", entryTitle(entry), ".", late.length ? ` These machines will remove their copies later: ${late.join(", ")}.` : "");
      location.hash = address({ prefix: currentPrefix() });
      changed();
    },
  });
}
