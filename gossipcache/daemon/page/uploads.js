// Import a file, or replace the content of an entry with it.

import { NodeError, call, callEntry, isEntry, makeChangedError, upload } from "./api.js";
import { form, notify, warn } from "./dialogs.js";
import { announceChange, bytes, duration, entryTitle, formatCount, h } from "./elements.js";

const NEW_NAME_COPIES = 2;

export function importFile(prefix) {
  const nameField = createTextField("name", { value: prefix, placeholder: "the file's name" });
  let suggestedName = prefix;
  function suggestName({ target: { files: [file] } }) {
    if (nameField.value !== suggestedName) return;
    suggestedName = prefix + (file?.name ?? "");
    nameField.value = suggestedName;
  }
  return form({
    title: "Import a file",
    fields: [
      createFileField({ onchange: suggestName }),
      h("label", {}, "Name", nameField),
      h("label", {}, "Tag", createTextField("tag", { placeholder: "none" })),
      createCopiesField({ placeholder: `${NEW_NAME_COPIES} in a cluster, or as before` }),
      h("label", { class: "tick" }, h("input", { type: "checkbox", name: "replace", value: "true" }), "Replace if the name already exists"),
    ],
    submit: "Import",
    run: async (values, job) => {
      job.isStoppable = true;
      const target = { name: completeName(values.get("name") || prefix, values.get("file")), tag: values.get("tag") };
      const version = await readCurrentVersion(target);
      const mayReplace = values.has("replace");
      const replaced = mayReplace ? await findEntry(target) : null;
      if (version === null && !values.get("copies")) values.set("copies", await chooseCopiesOfNewName());
      await send({ target, version, replaced, values, job }).catch((error) => {
        const isNameTaken = error.code === "conflict" && version !== null;
        if (isNameTaken && !mayReplace) error.hint = "select the checkbox to replace it";
        throw error;
      });
    },
  });
}

export function replace(entry) {
  const target = { name: entry.name, tag: entry.tag };
  return form({
    title: "Replace content",
    about: h("span", {}, "The content of ", entryTitle(entry), ` is replaced atomically, unless someone else changes it first.${describeTtl(entry)}`),
    fields: [createFileField(), createCopiesField({ placeholder: "unchanged" })],
    submit: "Replace",
    run: async (values, job) => {
      job.isStoppable = true;
      // The node compares only the digest, and only once it has the whole file.
      const version = await readCurrentVersion(target);
      if (version !== entry.history.current) throw makeChangedError();
      await send({ target, version, replaced: entry, values, job });
    },
  });
}

function createFileField(attributes = {}) {
  return h("label", { class: "file" }, "File", h("input", { type: "file", name: "file", required: true, ...attributes }));
}

function createTextField(name, attributes) {
  return h("input", { name, autocomplete: "off", spellcheck: "false", ...attributes });
}

function createCopiesField(attributes) {
  return h("label", {}, "Copies", h("input", { name: "copies", type: "number", min: 1, max: 1000, ...attributes }));
}

// The node would warn for ever about a copy that no machine can keep.
async function chooseCopiesOfNewName() {
  const { members } = await call("GET", "members");
  const keepers = members.filter((one) => one.is_trusted && one.state !== "left");
  return keepers.length < NEW_NAME_COPIES ? "" : NEW_NAME_COPIES;
}

// As with `cp`, a name that ends with a slash is the place for the file.
function completeName(name, file) {
  return name === "" || name.endsWith("/") ? name + file.name : name;
}

// Upload the form's file as `target`, which is now at `version`. `replaced` is its entry, if it may be replaced.
async function send({ target, version, replaced, values, job }) {
  const file = values.get("file");
  const query = { ...target, copies: values.get("copies"), path: file.name, ...(replaced && describeReplacement(replaced)) };
  function showProgress(sentBytes) {
    job.isStoppable = sentBytes < file.size; // The node publishes the file as soon as it has all of it.
    job.report(h("progress", { max: file.size || 1, value: sentBytes }),
      h("span", {}, job.isStoppable ? `${bytes(sentBytes)} of ${bytes(file.size)}` : "Creating copies…"));
  }
  const askBeforeLeaving = (event) => event.preventDefault(); // Leaving the page ends the upload.
  addEventListener("beforeunload", askBeforeLeaving);
  try {
    const result = await upload(query, file, showProgress, job.signal);
    notify(replaced ? "Replaced " : "Imported ", entryTitle(result), `: ${bytes(result.size)}, ${formatCount(result.copies, "copy", "copies")}.`,
      replaced ? describeTtl(replaced) : "", ...result.warnings.map((one) => ` ${one}.`));
  } catch (error) {
    if (replaced && error.code === "conflict") throw makeChangedError();
    if (!job.signal.aborted) throw error;
    await reportCancellation(target, version);
  } finally {
    removeEventListener("beforeunload", askBeforeLeaving);
  }
  announceChange();
}

// Progress events lag, so the last byte may have left just before the user cancelled.
async function reportCancellation(target, oldVersion) {
  if (await readCurrentVersion(target) === oldVersion) notify("Cancelled the import of ", entryTitle(target), ".");
  else warn("It was too late to cancel: ", entryTitle(target), " has a new version.");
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

async function findEntry(target) {
  const found = await callEntry("GET", target).catch(ignoreNotFound);
  return found && isEntry(found) ? found : null;
}

// Return null if the name has no content.
async function readCurrentVersion(target) {
  const history = await callEntry("GET", target, "history").catch(ignoreNotFound);
  return history?.current ?? null;
}

function ignoreNotFound(error) {
  if (error.code !== "not_found") throw error;
  return null;
}
