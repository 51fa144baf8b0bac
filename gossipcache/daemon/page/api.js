// A client for the node's control API; see docs/reference/control-api.md.

const TOKEN = "gossipcache-token";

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
  return token.get() ? { Authorization: `Bearer ${token.get()}` } : {};
}

// Return the JSON response. In a streamed response the last line is the result, and the others go to `onProgress`.
export async function call(method, path, { query = {}, body, onProgress } = {}) {
  let text = "";
  try {
    const response = await fetch(target(path, query), {
      method, headers: headers(), body: body && JSON.stringify(body), credentials: "omit",
    });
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
  return result(text);
}

// Upload a file. `onProgress` receives the number of bytes sent so far.
export function upload(query, file, onProgress, signal) {
  return new Promise((resolve, reject) => {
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
    request.onabort = () => reject(new NodeError({ code: "interrupted", message: "the import was cancelled", hint: "" }));
    signal.addEventListener("abort", () => request.abort());
    request.send(file);
  });
}

export function entryPath(entry, part = "") {
  return `entries/${encodeURIComponent(entry.name)}${part && `/${part}`}`;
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
