// Modal forms and notifications.

import { h, show } from "./elements.js";

const NOTIFICATION_MS = 8000;

// Show a notification that disappears automatically, and return its element.
export function notify(...text) {
  const message = h("div", { class: "message" }, h("p", {}, ...text), closeButton());
  document.querySelector("#messages").append(message);
  setTimeout(() => message.remove(), NOTIFICATION_MS);
  return message;
}

export function warn(...text) {
  notify(...text).classList.add("warn");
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

// Show a modal form, and resolve when it closes. On submit, `run` receives the FormData and a job:
//
// - `report` shows its arguments as the progress.
// - `isStoppable` is for `run` to set while it can still be cancelled.
// - `signal` fires if the user cancels at such a time. At any other, they are told that it is too late.
//
// If `run` throws, the dialog stays open and shows the error.
export function form({ title, about, problem, fields = [], submit, isDangerous = false, mayCancel = true, run }) {
  const stopping = new AbortController();
  const trouble = h("p", { class: "error", role: "alert" }, problem ? renderError(problem) : null);
  const progress = h("div", { class: "progress" });
  const send = h("button", { class: isDangerous ? "danger" : "primary" }, submit);
  const cancel = h("button", { type: "button", class: "quiet", onclick: () => dialog.close() }, "Cancel");
  const body = h("form", { method: "dialog", onsubmit: begin },
    h("h2", {}, title), about && h("p", {}, about), ...fields, progress, trouble,
    h("footer", {}, mayCancel ? cancel : null, send));
  const dialog = h("dialog", { "aria-label": title }, body);
  let job = null;

  async function begin(event) {
    event.preventDefault();
    if (job) return;
    job = { report: (...news) => show(progress, ...news), isStoppable: false, signal: stopping.signal };
    trouble.replaceChildren();
    send.ariaDisabled = "true"; // With `disabled`, it would lose the focus.
    try {
      await run(new FormData(body), job);
      dialog.close();
    } catch (error) {
      if (!error.code) throw error;
      show(progress);
      if (dialog.open) trouble.replaceChildren(...renderError(error));
      else fail(error);
    } finally {
      job = null;
      send.ariaDisabled = null;
    }
  }

  function stopJob() {
    if (job.isStoppable) stopping.abort();
    else warn("It is too late to cancel. The result will appear here.");
  }

  return new Promise((resolve) => {
    const container = document.activeElement.closest("[tabindex]");
    dialog.addEventListener("cancel", (event) => { if (!mayCancel) event.preventDefault(); });
    dialog.addEventListener("close", () => {
      if (job) stopJob();
      dialog.remove();
      // The browser returns the focus to the button that opened the dialog, if that still exists.
      if (document.activeElement === document.body) container?.focus();
      resolve();
    });
    document.body.append(dialog);
    dialog.showModal();
  });
}
