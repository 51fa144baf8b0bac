// A client for the node's control API; see docs/reference/control-api.md.

const TOKEN = "gossipcache-token";
const POLL_TIMEOUT_MS = 45000; // The node gives up sooner, so only a dead connection takes this long.
const TOO_LONG_STATUSES = [414, 431]; // These come without a JSON body.

export class NodeError extends Error {
  constructor({ code, message, hint }) {
    super(message);
    this.code = code;
    this.hint = hint;
  }
}

// sessionStorage limits the token to this tab, and discards it when the tab closes.
export const token = {
  get: () => sessionStorage.getItem(TOKEN) ?? "",
  set: (text) => sessionStorage.setItem(TOKEN, text),
  forget: () => sessionStorage.removeItem(TOKEN),
};

const UNREACHABLE = { code: "away", message: "the node is not responding", hint: "run 'gossipcache status'" };

function target(path, query) {
  const given = Object.entries(query).filter(([, value]) => value !== "" && value !== false && value !== null);
  return `api/${path}?${new URLSearchParams(given)}`;
}

function headers() {
  // Every token is ASCII. The browser would reject other text in a header as if the network had failed.
  if (!/^\p{ASCII}*$/u.test(token.get())) throw new NodeError({ code: "token", message: "invalid token", hint: "" });
  return token.get() ? { Authorization: `Bearer ${token.get()}` } : {};
}

// Return the JSON response. In a streamed response the last line is the result, and the others go to `onProgress`.
// Polls pass a `signal`, and have a timeout.
export async function call(method, path, { query = {}, body, onProgress, signal } = {}) {
  const options = { method, headers: headers(), body: body && JSON.stringify(body), credentials: "omit" };
  if (signal) options.signal = AbortSignal.any([signal, AbortSignal.timeout(POLL_TIMEOUT_MS)]);
  let response;
  let text = "";
  try {
    response = await fetch(target(path, query), options);
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    for (;;) {
      const { value, done } = await reader.read();
      if (done) break;
      text += value;
      if (onProgress) text = takeProgress(text, onProgress);
    }
  } catch {
    throw new NodeError(UNREACHABLE);
  }
  if (TOO_LONG_STATUSES.includes(response.status)) throw new NodeError({ code: "usage", message: "the name, tag or token is too long", hint: "" });
  return result(text);
}

// Upload a file. `onProgress` receives the number of bytes sent so far.
export function upload(query, file, onProgress, signal) {
  return new Promise((resolve, reject) => {
    signal.throwIfAborted();
    const request = new XMLHttpRequest(); // fetch() does not report upload progress.
    request.open("POST", target("entries", query));
    for (const [name, value] of Object.entries(headers())) request.setRequestHeader(name, value);
    request.setRequestHeader("Content-Type", "application/octet-stream");
    request.upload.onprogress = (event) => onProgress(event.loaded);
    request.onload = () => {
      try {
        resolve(result(request.responseText));
      } catch (error) {
        reject(error);
      }
    };
    request.onerror = () => reject(new NodeError(UNREACHABLE));
    request.onabort = () => reject(signal.reason);
    signal.addEventListener("abort", () => request.abort());
    request.send(file);
  });
}

// Call the API for one entry. The name goes in the query, because browsers remove `.` and `..` from a path.
export function callEntry(method, { name, tag }, part = "", options = {}) {
  return call(method, part ? `entry/${part}` : "entry", { ...options, query: { name, tag, ...options.query } });
}

// Like `callEntry`, for a name that ends with a slash.
export function callFolder(method, { name, tag }, part = "", options = {}) {
  return call(method, part ? `folder/${part}` : "folder", { ...options, query: { name, tag, ...options.query } });
}

// `stat` also describes a folder, and a path inside a directory.
export function isEntry(stat) {
  return !stat.path && stat.kind !== "folder";
}

export function makeChangedError() {
  return new NodeError({ code: "conflict", message: "it has changed since it was shown, so nothing was done", hint: "cancel, and look at it again" });
}

function takeProgress(text, onProgress) {
  const lines = text.split("\n");
  const rest = lines.pop();
  const last = lines.filter((line) => !line.startsWith('{"progress"'));
  for (const line of lines) if (!last.includes(line)) onProgress(JSON.parse(line).progress);
  return [...last, rest].join("\n");
}

function result(text) {
  const lines = text.trimEnd().split("\n");
  let value;
  try {
    value = JSON.parse(lines.at(-1));
  } catch {
    throw new NodeError({ ...UNREACHABLE, message: "the node's response was truncated" });
  }
  if (value.error) throw new NodeError(value.error);
  return value.result ?? value;
}
