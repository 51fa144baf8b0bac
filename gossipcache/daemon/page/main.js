// The entry point: sign in, route by URL fragment, and refresh the current view periodically.

import { call, token } from "./api.js";
import * as changes from "./changes.js";
import { formatCount, h, node, safeText, show } from "./elements.js";
import * as members from "./members.js";
import * as overview from "./overview.js";
import { fail, form } from "./dialogs.js";
import * as entries from "./entries.js";
import * as transfers from "./transfers.js";

const VIEWS = { overview, entries, transfers, changes, members };
const REFRESH_INTERVAL_MS = 2000;
const REFRESH_BACKOFF_FACTOR = 20; // Refresh slow views less often, so that loading takes at most 1/20 of the time.

const main = document.querySelector("#main");
let wake = () => {};

function place() {
  const [path, query = ""] = location.hash.slice(2).split("?");
  return { view: VIEWS[path] ?? overview, path: VIEWS[path] ? path : "overview", query: new URLSearchParams(query) };
}

async function signIn(problem) {
  token.forget();
  await form({
    title: "Sign in",
    about: "Enter an access token for this gateway. It is stored only until you close this tab.",
    problem,
    fields: [h("label", {}, "Token", h("input", { name: "token", type: "password", required: true, autocomplete: "current-password" }))],
    submit: "Sign in",
    mayCancel: false,
    run: async (values) => {
      token.set(values.get("token").trim());
      await loadPermission();
    },
  });
}

async function loadPermission() {
  try {
    const { permission } = await call("GET", "permission");
    document.documentElement.dataset.permission = permission; // The stylesheet hides actions that this token does not permit.
  } catch (error) {
    if (error.code !== "away") token.forget();
    if (error.code === "token") Object.assign(error, { message: "invalid token", hint: "use a token from the --gateway-tokens file" });
    throw error;
  }
  document.querySelector("#sign-out").hidden = !token.get();
}

async function showHealth() {
  const [{ members: all }, health, status] = await Promise.all([
    call("GET", "members"), call("GET", "overview", { query: { schedulers_only: true } }), call("GET", "status")]);
  const problems = [...health.problems, ...health.copy_warnings, ...health.build_problems];
  const away = all.filter((one) => one.state === "dead" || one.state === "suspect");
  const alive = all.filter((one) => one.state === "alive").length;
  const state = away.length || problems.length ? "warn" : "good";
  document.title = `${status.name} · gossipcache`;
  show(document.querySelector("#health"),
    h("span", { class: `dot ${state}` }),
    h("span", {}, away.length ? `${alive} of ${formatCount(alive + away.length, "machine")} online` : `${formatCount(alive, "machine")} online`),
    h("span", { class: "here" }, "on ", node({ node: status.id, name: status.name })));
  show(document.querySelector("#notes"),
    ...problems.map((one) => h("p", { class: "note" }, h("strong", {}, safeText(one.message)), safeText(one.hint))));
}

function showUnreachable(error) {
  show(document.querySelector("#health"), h("span", { class: "dot bad" }), h("span", {}, error.message));
}

async function run() {
  for (;;) {
    const { view, path, query } = place();
    const begun = performance.now();
    for (const link of document.querySelectorAll("nav a")) {
      if (link.hash === `#/${path}`) link.setAttribute("aria-current", "page");
      else link.removeAttribute("aria-current");
    }
    if (main.dataset.view !== path) {
      main.dataset.view = path;
      main.replaceChildren(...view.frame());
    }
    const changed = new Promise((resolve) => { wake = resolve; });
    let elapsed = 0;
    try {
      await Promise.all([showHealth(), view.refresh(query).finally(() => { elapsed = performance.now() - begun; })]);
    } catch (error) {
      if (error.code === "token") await signIn("The token is no longer valid.");
      else if (error.code === "away") showUnreachable(error);
      else fail(error);
    }
    const pause = Math.max(REFRESH_INTERVAL_MS, (view.backoffFactor ?? REFRESH_BACKOFF_FACTOR) * elapsed);
    await Promise.race([changed, new Promise((resolve) => setTimeout(resolve, pause))]);
    if (document.hidden) await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
  }
}

addEventListener("hashchange", () => wake());
addEventListener("changed", () => wake());
document.querySelector("#sign-out").addEventListener("click", () => {
  token.forget();
  location.reload();
});
addEventListener("keydown", (event) => {
  const isTyping = event.target.closest("input, textarea, select, dialog");
  const search = document.querySelector("input[type=search]");
  if (event.key === "/" && !isTyping && search) {
    event.preventDefault();
    search.focus();
  }
});

try {
  await loadPermission();
} catch (error) {
  if (error.code === "token") await signIn();
  else fail(error);
}
run();
