// Modal forms and notifications.

import { h, show } from "./elements.js";

const NOTIFICATION_MS = 8000;

// Show a notification that disappears automatically.
export function notify(...text) {
  const message = h("div", { class: "message" }, h("p", {}, ...text), closeButton());
  document.querySelector("#messages").append(message);
  setTimeout(() => message.remove(), NOTIFICATION_MS);
}

// Show an error until the user dismisses it.
export function fail(error) {
  const messages = document.querySelector("#messages");
  const message = h("div", { class: "message error" }, h("p", {}, ...renderError(error)), closeButton());
  const isShown = [...messages.children].some((one) => one.isEqualNode(message));
  if (!isShown) messages.append(message);
}

// Render an error's message and hint as sentences.
export function renderError(error) {
  return [h("strong", {}, sentence(error.message)), h("span", {}, error.hint ? ` ${sentence(error.hint)}` : "")];
}

export function sentence(text) {
  return `${text[0].toUpperCase()}${text.slice(1)}.`;
}

function closeButton() {
  return h("button", { class: "quiet", "aria-label": "Close", onclick: (event) => event.target.parentElement.remove() }, "×");
}

// Show a modal form. On submit, `run` receives the FormData, a progress callback and an AbortSignal
// that fires if the user cancels. If `run` throws, the dialog stays open and shows the error.
// The returned promise resolves when the dialog closes.
export function form({ title, about, problem, fields = [], submit, isDangerous = false, mayCancel = true, run }) {
  const stopping = new AbortController();
  const trouble = h("p", { class: "error", role: "alert" }, problem ?? "");
  const progress = h("div", { class: "progress" });
  const send = h("button", { class: isDangerous ? "danger" : "primary" }, submit);
  const cancel = h("button", { type: "button", class: "quiet", onclick: () => dialog.close() }, "Cancel");
  const body = h("form", { method: "dialog", onsubmit: begin },
    h("h2", {}, title), about && h("p", {}, about), ...fields, progress, trouble,
    h("footer", {}, mayCancel ? cancel : null, send));
  const dialog = h("dialog", { "aria-label": title }, body);

  async function begin(event) {
    event.preventDefault();
    trouble.replaceChildren();
    const values = new FormData(body);
    send.disabled = true;
    try {
      await run(values, (...news) => show(progress, ...news), stopping.signal);
      dialog.close();
    } catch (error) {
      if (!error.code) throw error;
      show(progress);
      trouble.replaceChildren(...renderError(error));
    } finally {
      send.disabled = false;
    }
  }

  return new Promise((resolve) => {
    const before = document.activeElement;
    dialog.addEventListener("cancel", (event) => { if (!mayCancel) event.preventDefault(); });
    dialog.addEventListener("close", () => {
      stopping.abort();
      dialog.remove();
      before?.focus();
      resolve();
    });
    document.body.append(dialog);
    dialog.showModal();
  });
}
