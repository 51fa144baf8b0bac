// Calls the node. The paths are those of the control API (docs/reference/control-api.md).

const TOKEN = "gossipcache-token";

class NodeError extends Error {
  constructor({ code, message, hint }) {
    super(message);
    this.code = code;
    this.hint = hint;
  }
}

// The token stays in this tab, and is gone when the tab closes.
export const token = {
  get: () => sessionStorage.getItem(TOKEN) ?? "",
  set: (text) => sessionStorage.setItem(TOKEN, text),
  forget: () => sessionStorage.removeItem(TOKEN),
};

const AWAY = { code: "away", message: "the node does not answer", hint: "see that it runs: gossipcache node status" };

function target(path, query) {
  const given = Object.entries(query).filter(([, value]) => value !== "" && value !== false && value !== null);
  return `api/${path}?${new URLSearchParams(given)}`;
}

function headers() {
  return token.get() ? { Authorization: `Bearer ${token.get()}` } : {};
}

// The answer in JSON. Of an answer in lines, the last one counts; `onProgress` gets the others.
export async function call(method, path, { query = {}, body, onProgress } = {}) {
  let text = "";
  try {
    const answer = await fetch(target(path, query), {
      method, headers: headers(), body: body && JSON.stringify(body), credentials: "omit",
    });
    const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
    for (;;) {
      const { value, done } = await reader.read();
      if (done) break;
      text += value;
      if (onProgress) text = takeProgress(text, onProgress);
    }
  } catch {
    throw new NodeError(AWAY);
  }
  return result(text);
}

// Sends a file. `onProgress` gets the number of bytes that have left.
export function upload(query, file, onProgress, signal) {
  return new Promise((resolve, reject) => {
    const request = new XMLHttpRequest(); // fetch() does not tell how much has left.
    request.open("POST", target("tasks", query));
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
    request.onerror = () => reject(new NodeError(AWAY));
    request.onabort = () => reject(new NodeError({ code: "interrupted", message: "the import was stopped", hint: "" }));
    signal.addEventListener("abort", () => request.abort());
    request.send(file);
  });
}

export function taskPath(task, part = "") {
  return `tasks/${encodeURIComponent(task.cid)}${part && `/${part}`}`;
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
    throw new NodeError({ ...AWAY, message: "the node ended in the middle of its answer" });
  }
  if (value.error) throw new NodeError(value.error);
  return value.result ?? value;
}
