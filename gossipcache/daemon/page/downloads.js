// Download by submitting a form, because a link would expose the token in its URL.

import { token } from "./api.js";
import { fail, notify } from "./dialogs.js";
import { entryTitle, h } from "./elements.js";

// A frame does not tell us when its download has started, and removing it earlier would cancel
// that. We therefore keep the latest ones, but far fewer than a browser allows.
const MAX_FRAMES = 200;

const frames = document.querySelector("#downloads");
let downloadCount = 0;

export function save(entry, path = "") {
  const name = path ? `${entry.name}/${path}` : entry.name;
  // Each download needs its own frame, because a navigation cancels the one that is still waiting.
  downloadCount += 1;
  const frame = h("iframe", { name: `download-${downloadCount}` });
  frames.append(frame);
  if (frames.children.length > MAX_FRAMES) frames.firstChild.remove();

  const fields = { token: token.get(), name: entry.name, tag: entry.tag, path: encodeURIComponent(path) }; // A form rewrites line breaks.
  const request = h("form", { method: "post", action: "save", target: frame.name, hidden: true },
    ...Object.entries(fields).map(([field, value]) => h("input", { type: "hidden", name: field, value })));
  document.body.append(request);
  request.submit();
  request.remove();

  const notification = notify("Downloading ", entryTitle({ ...entry, name }), ".");
  frame.addEventListener("load", () => { // Only a failure loads in the frame.
    if (frame.contentDocument?.URL === "about:blank") return;
    notification.remove();
    fail(readError(frame, name));
    frame.remove();
  });
}

function readError(frame, name) {
  try {
    return JSON.parse(frame.contentDocument.querySelector("pre").textContent).error;
  } catch { // The frame has the error page of the browser, or of a proxy.
    return { message: `cannot download '${name}': the node is not responding`, hint: "run 'gossipcache status'" };
  }
}
