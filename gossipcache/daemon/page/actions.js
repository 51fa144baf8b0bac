// Actions on entries: download, import, replace, roll back, push, pin and delete.

import { NodeError, call, entryPath, token, upload } from "./api.js";
import { fail, form, notify } from "./dialogs.js";
import { address, bytes, currentPrefix, duration, formatCount, h, safeText } from "./elements.js";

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
  return send({ title: "Replace content", submit: "Replace", target: entry, isNew: false });
}

// Return the parameters of an import that replaces this very content, and keeps its TTL.
function describeReplacement(entry) {
  if (entry.kind === "tree") {
    throw new NodeError({ code: "usage", message: `cannot replace '${entry.name}' by a file: it is a directory`, hint: "delete it first, or choose another name" });
  }
  return { replace: true, if_digest: entry.digest, ttl_s: findTtl(entry) };
}

// Both times come from the cluster, so the browser's clock does not matter.
function findTtl(entry) {
  return entry.expires_at ? Math.max(1, entry.expires_at - entry.created_at) : null;
}

function describeTtl(entry) {
  return entry.expires_at ? ` It keeps its TTL, and expires ${duration(findTtl(entry))} after the replacement.` : "";
}

async function findEntry(name, tag) {
  try {
    const entry = await call("GET", entryPath({ name }), { query: { tag } });
    return entry.path ? null : entry; // A path inside a directory is no entry.
  } catch (error) {
    if (error.code === "not_found") return null;
    throw error;
  }
}

function send({ title, submit, target, isNew = true }) {
  const { name, tag } = target;
  const fields = [
    h("label", { class: "file" }, "File", h("input", { type: "file", name: "file", required: true })),
    h("label", {}, "Name", h("input", { name: "name", value: name, readonly: !isNew, placeholder: "defaults to the content's digest", autocomplete: "off", spellcheck: "false" })),
    h("label", {}, "Tag", h("input", { name: "tag", value: tag, readonly: !isNew, placeholder: "none", autocomplete: "off", spellcheck: "false" })),
    h("label", {}, "Copies", h("input", { name: "copies", type: "number", min: 1, max: 1000, value: isNew && 2, placeholder: "unchanged" })),
    isNew ? h("label", { class: "tick" }, h("input", { type: "checkbox", name: "replace", value: "true" }), "Replace if the name already exists") : null,
  ];
  const about = isNew ? null : `The replacement is atomic. It fails if someone else replaces the content first.${describeTtl(target)}`;
  return form({ title, about, fields, submit, run: async (values, progress, signal) => {
    const file = values.get("file");
    const wanted = { ...Object.fromEntries(["name", "tag", "copies"].map((field) => [field, values.get(field)])), path: file.name };
    let replaced = isNew ? null : target;
    if (values.has("replace") && wanted.name) replaced = await findEntry(wanted.name, wanted.tag);
    if (replaced) Object.assign(wanted, describeReplacement(replaced));
    const result = await upload(wanted, file, (done) => progress(
      h("progress", { max: file.size || 1, value: done }),
      h("span", {}, done < file.size ? `${bytes(done)} of ${bytes(file.size)}` : "Creating copies…"),
    ), signal).catch((error) => {
      if (isNew && !values.has("replace") && error.code === "conflict") error.hint = "select the checkbox to replace it";
      throw error;
    });
    notify(replaced ? "Replaced " : "Imported ", entryTitle(result), `: ${bytes(result.size)}, ${formatCount(result.copies, "copy", "copies")}.`,
      replaced ? describeTtl(replaced) : "", ...result.warnings.map((one) => ` ${one}.`));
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
  const copies = entry.holders.length ? ` (${formatCount(entry.holders.length, "copy", "copies")})` : ""; // Unreachable ones are not listed.
  return form({
    title: "Delete everywhere?",
    about: h("span", {}, entryTitle(entry), ` will be deleted from all machines${copies}. This cannot be undone.`),
    submit: "Delete",
    isDangerous: true,
    run: async () => {
      // The digest alone would also match the same content, imported again to restore it.
      const query = { tag: entry.tag, digest: entry.digest, record_version: entry.recordVersion ?? null };
      const result = await call("DELETE", entryPath(entry), { query }).catch((error) => {
        if (error.code !== "conflict" && error.code !== "not_found") throw error;
        throw new NodeError({ code: error.code, message: `cannot delete '${entry.name}': it has changed since it was shown`, hint: "cancel, and look at it again" });
      });
      const late = result.copies.filter((one) => !one.dropped).map((one) => one.name);
      notify("Deleted ", entryTitle(entry), ".", late.length ? ` These machines will remove their copies later: ${late.join(", ")}.` : "");
      location.hash = address({ prefix: currentPrefix() });
      changed();
    },
  });
}
