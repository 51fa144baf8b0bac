// The entry point: route by URL fragment, and keep the header and the current view up to date.

import * as changes from "./changes.js";
import { renderError } from "./dialogs.js";
import { duration, h, show } from "./elements.js";
import * as entries from "./entries.js";
import * as health from "./health.js";
import * as members from "./members.js";
import * as overview from "./overview.js";
import { Poller } from "./poller.js";
import { isSigningIn, loadPermission, signInIfRefused } from "./session.js";
import * as transfers from "./transfers.js";

const VIEWS = { overview, entries, transfers, changes, members };
const BACKOFF_FACTOR = 20; // Refresh slow views less often, to spare the node.
const STALENESS_CHECK_INTERVAL_MS = 1000;

const main = document.querySelector("#main");
// The header has its own poller, so that a slow view cannot hide a failure.
const headerPoller = createPoller((signal) => Promise.all([loadPermission(signal), health.refresh(signal)]));
const viewPoller = createPoller((signal) => getView().refresh(parseFragment().query, signal));

function createPoller(load) {
  const poller = new Poller((signal) => signInIfRefused(() => load(signal), () => {
    poller.reset();
    poller.restart();
  }));
  return poller;
}

function parseFragment() {
  const [path, query = ""] = location.hash.slice(2).split("?");
  return { path: Object.hasOwn(VIEWS, path) ? path : "overview", query: new URLSearchParams(query) };
}

function getView() {
  return VIEWS[main.dataset.view];
}

function route() {
  const { path } = parseFragment();
  for (const link of document.querySelectorAll("nav a")) link.ariaCurrent = link.hash === `#/${path}` ? "page" : null;
  if (main.dataset.view !== path) {
    main.dataset.view = path;
    main.replaceChildren(...getView().frame());
    viewPoller.reset();
  }
  viewPoller.restart();
}

function showStaleness() {
  if (isSigningIn()) return; // We are waiting for the user, and not for the node.
  if (headerPoller.isStale) health.showUnknown(headerPoller);
  const { isStale, error, ageSeconds } = viewPoller;
  document.querySelector("#stale").hidden = !isStale;
  show(document.querySelector("#stale p"), h("strong", {}, "This view is out of date. "),
    ...(error ? renderError(error) : [`Nothing has arrived for ${duration(ageSeconds)}.`]));
}

addEventListener("hashchange", route);
addEventListener("changed", () => viewPoller.restart());
document.querySelector("#stale button").addEventListener("click", () => {
  headerPoller.restart();
  viewPoller.restart();
  main.focus(); // The button is about to disappear.
});
document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault(); // The fragment selects the view, so it has to stay.
  main.focus();
});
addEventListener("keydown", (event) => {
  const isTyping = event.target.closest("input, textarea, select, dialog");
  const search = document.querySelector("input[type=search]");
  if (event.key === "/" && !isTyping && search) {
    event.preventDefault();
    search.focus();
  }
});

route();
headerPoller.run({ onSettled: showStaleness });
viewPoller.run({ getBackoffFactor: () => getView().backoffFactor ?? BACKOFF_FACTOR, onSettled: showStaleness });
setInterval(showStaleness, STALENESS_CHECK_INTERVAL_MS);
