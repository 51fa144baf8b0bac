// Actions on tasks: download, import, replace, roll back, push, pin and delete.

import { call, taskPath, token, upload } from "./api.js";
import { fail, form, notify } from "./dialogs.js";
import { address, bytes, currentPrefix, formatCount, h, name } from "./elements.js";

function changed() {
  dispatchEvent(new Event("changed"));
}

function taskTitle(task) {
  return h("strong", {}, name(task.tag ? `${task.cid} tag ${task.tag}` : task.cid));
}

// Download by submitting a form, because a link would expose the token in its URL.
export function save(task, path = "") {
  const fields = { token: token.get(), cid: task.cid, tag: task.tag, path };
  const sent = h("form", { method: "post", action: "save", target: "saving", hidden: true },
    ...Object.entries(fields).map(([field, value]) => h("input", { type: "hidden", name: field, value })));
  document.body.append(sent);
  sent.submit();
  sent.remove();
  notify("Downloading ", taskTitle(task), ".");
}

document.querySelector("#saving").addEventListener("load", (event) => {
  const text = event.target.contentDocument?.body.textContent; // Only error responses load in the frame.
  if (text) fail(JSON.parse(text).error);
});

export function importFile(prefix) {
  return send({ title: "Import a file", submit: "Import", name: { cid: prefix, tag: "" } });
}

export function replace(task) {
  return send({ title: "Replace content", submit: "Replace", name: task, isNew: false, query: { replace: true, if_digest: task.digest } });
}

function send({ title, submit, name: { cid, tag }, isNew = true, query = {} }) {
  const fields = [
    h("label", { class: "file" }, "File", h("input", { type: "file", name: "file", required: true })),
    h("label", {}, "Name", h("input", { name: "cid", value: cid, readonly: !isNew, placeholder: "defaults to the content's digest", autocomplete: "off", spellcheck: "false" })),
    h("label", {}, "Tag", h("input", { name: "tag", value: tag, readonly: !isNew, placeholder: "none", autocomplete: "off", spellcheck: "false" })),
    h("label", {}, "Copies", h("input", { name: "copies", type: "number", min: 1, max: 1000, value: isNew && 2, placeholder: "unchanged" })),
    isNew ? h("label", { class: "tick" }, h("input", { type: "checkbox", name: "replace", value: "true" }), "Replace if the name already exists") : null,
  ];
  const about = isNew ? null : "The replacement is atomic. It fails if someone else replaces the content first.";
  return form({ title, about, fields, submit, run: async (values, progress, signal) => {
    const file = values.get("file");
    const wanted = { ...Object.fromEntries(["cid", "tag", "copies", "replace"].map((field) => [field, values.get(field)])), path: file.name, ...query };
    const result = await upload(wanted, file, (done) => progress(
      h("progress", { max: file.size || 1, value: done }),
      h("span", {}, done < file.size ? `${bytes(done)} of ${bytes(file.size)}` : "Creating copies…"),
    ), signal).catch((error) => {
      if (isNew && error.code === "conflict") error.hint = "select the checkbox to replace it";
      throw error;
    });
    notify(isNew ? "Imported " : "Replaced ", taskTitle(result), `: ${bytes(result.size)}, ${formatCount(result.copies, "copy", "copies")}.`, ...result.warnings.map((one) => ` ${one}.`));
    changed();
  } });
}

export async function push(task) {
  const { members } = await call("GET", "members");
  const holders = new Set(task.holders.filter((one) => one.complete).map((one) => one.node));
  const alive = members.filter((one) => one.state === "alive");
  const zones = [...new Set(alive.map((one) => one.zone).filter(Boolean))].sort();
  const choices = [
    ["all", "all nodes"],
    ...zones.map((zone) => [`zone=${zone}`, `zone ${zone}`]),
    ...alive.filter((one) => !holders.has(one.id)).map((one) => [one.id, one.name]),
  ];
  return form({
    title: "Push to other nodes",
    about: h("span", {}, "Copy ", taskTitle(task), " to:"),
    fields: [h("fieldset", { class: "choices" }, ...choices.map(([value, text]) => h("label", {}, h("input", { type: "checkbox", name: "to", value }), name(text))))],
    submit: "Push",
    run: async (values, progress) => {
      const result = await call("POST", taskPath(task, "push"), {
        body: { tag: task.tag, to: values.getAll("to") },
        onProgress: (news) => progress(h("progress", { max: news.total_bytes || 1, value: news.done_bytes }),
          h("span", {}, news.waits_for || `${bytes(news.done_bytes)} of ${bytes(news.total_bytes)}`)),
      });
      const missing = result.copies.filter((one) => one.state === "missing");
      notify(`${formatCount(result.copies.length - missing.length, "node has", "nodes have")} `, taskTitle(task), ".");
      for (const one of missing) fail({ message: `${one.name} did not receive a copy: ${one.cause}`, hint: "" });
      changed();
    },
  });
}

export async function pin(task) {
  try {
    const [method, no_wait] = task.local.pinned ? ["DELETE", false] : ["PUT", true];
    await call(method, taskPath(task, "pin"), { query: { tag: task.tag, no_wait } });
    notify(taskTitle(task), task.local.pinned ? " is no longer pinned." : " is pinned on this node.");
    changed();
  } catch (error) {
    fail(error);
  }
}

export function rollBack(task) {
  return form({
    title: "Roll back?",
    about: h("span", {}, "The previous version of ", taskTitle(task), " will become current on all nodes. Roll back again to undo this."),
    submit: "Roll back",
    run: async () => {
      // With the version, the request fails if the entry has changed since it was displayed.
      await call("POST", taskPath(task, "rollback"), { body: { tag: task.tag, version: task.version } });
      notify("Rolled back ", taskTitle(task), ".");
      changed();
    },
  });
}

export function remove(task) {
  return form({
    title: "Delete everywhere?",
    about: h("span", {}, taskTitle(task), ` will be deleted from all nodes (${formatCount(task.holders.length, "copy", "copies")}). This cannot be undone.`),
    submit: "Delete",
    isDangerous: true,
    run: async () => {
      const result = await call("DELETE", taskPath(task), { query: { tag: task.tag, digest: task.digest ?? null } });
      const late = result.copies.filter((one) => !one.dropped).map((one) => one.name);
      notify("Deleted ", taskTitle(task), ".", late.length ? ` These nodes will remove their copies later: ${late.join(", ")}.` : "");
      location.hash = address({ prefix: currentPrefix() });
      changed();
    },
  });
}
