"""Fake origins on loopback, which count what they send and can misbehave."""

import hashlib
import json
import re
import threading
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Self
from urllib.parse import parse_qsl, unquote, urlencode

from gossipcache.gateway.huggingface.commits import compute_git_blob_id

COMMIT = "c0" * 20
HUB_TOKEN = "hf_authorized"
EXPIRED_HUB_TOKEN = "hf_expired"
REVOKED_HUB_TOKEN = "hf_forbidden"
HUB_PAGE_SIZE = 1000
XET_HASH = "e0" * 32


@dataclass
class OriginRequest:
    method: str
    path: str
    query: str
    headers: Mapping[str, str]
    body: bytes = b""


@dataclass
class OriginResponse:
    status: int = 200
    body: bytes = b""
    headers: dict[str, str] = field(default_factory=dict)
    is_file: bool = False
    """Whether ranges and the injected faults apply."""


class FakeOrigin(ThreadingHTTPServer):
    """The base class, whose subclasses implement `route`."""

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.log: list[OriginRequest] = []
        self.downloads: Counter[str] = Counter()
        """The number of GET requests, by path."""
        self.file_bytes = 0
        self.is_down = False
        self.disconnect_after_bytes: int | None = None
        self.replacement_body: bytes | None = None
        """Sent in place of every file."""
        self.redirect_to = ""
        """The server to redirect downloads of files to."""
        self._stall: tuple[threading.Event, threading.Event] | None = None
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exc_info: object) -> None:
        self.shutdown()
        self.server_close()

    @property
    def address(self) -> str:
        return f"http://127.0.0.1:{self.server_address[1]}"

    def route(self, request: OriginRequest) -> OriginResponse:
        raise NotImplementedError

    @contextmanager
    def stall_next_download(self) -> Iterator[threading.Event]:
        """Stop halfway through the next complete file until the block ends. Signal when stalled."""
        stalled, resumed = self._stall = threading.Event(), threading.Event()
        try:
            yield stalled
        finally:
            resumed.set()


class _Handler(BaseHTTPRequestHandler):
    server: FakeOrigin

    def do_GET(self) -> None:
        origin, (path, _, query) = self.server, self.path.partition("?")
        headers = {name.lower(): text for name, text in self.headers.items()}
        body = self.rfile.read(int(headers.get("content-length", 0)))
        request = OriginRequest(self.command, unquote(path), query, headers, body)
        if origin.is_down:
            self._send(OriginResponse(503))
            return
        origin.log.append(request)
        response = origin.route(request)
        if self.command == "GET":
            origin.downloads[request.path] += 1
        with suppress(ConnectionError):
            if response.is_file and self.command == "GET":
                self._send_file(response)
            else:
                self._send(response)

    do_HEAD = do_POST = do_GET  # noqa: N815

    def _send_file(self, response: OriginResponse) -> None:
        origin, data = self.server, response.body
        if origin.redirect_to and not self.path.endswith("?redirected"):
            location = f"{origin.redirect_to}{self.path}?redirected"
            self._send(OriginResponse(302, headers={"location": location}))
            return
        if origin.replacement_body is not None:
            response.body = origin.replacement_body
        if wanted := self.headers.get("range"):
            first, last = map(int, wanted.removeprefix("bytes=").split("-"))
            response.headers["content-range"] = f"bytes {first}-{last}/{len(data)}"
            response.status, response.body = 206, response.body[first : last + 1]
        self._send_head(response)
        body = response.body[: origin.disconnect_after_bytes]
        origin.file_bytes += len(body)
        if origin._stall is not None and not wanted:
            (stalled, resumed), origin._stall = origin._stall, None
            self.wfile.write(body[: len(body) // 2])
            stalled.set()
            resumed.wait()
            body = body[len(body) // 2 :]
        self.wfile.write(body)

    def _send(self, response: OriginResponse) -> None:
        self._send_head(response)
        if self.command != "HEAD":
            self.wfile.write(response.body)

    def _send_head(self, response: OriginResponse) -> None:
        self.send_response(response.status)
        for name, text in {"content-length": str(len(response.body)), **response.headers}.items():
            if text:  # An empty value omits the header.
                self.send_header(name, text)
        self.end_headers()

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002
        """Suppress the request log."""


class FakeHub(FakeOrigin):
    """A Hub that serves `files` as `me/model`, `me/gated` and `me/private`."""

    def __init__(self, files: Mapping[str, bytes]) -> None:
        super().__init__()
        self.files = dict(files)
        self.tokens = {HUB_TOKEN}
        """The tokens that may read the restricted repositories."""
        self.gated = {"gated"}
        self.denial = OriginResponse(401, headers={"x-error-code": "GatedRepo"})
        self.rejection: OriginResponse | None = None
        """The response to every request."""
        self.limits_anonymous = False
        self.reports_visibility = True
        self.reported_sizes: dict[str, int] = {}
        """By path, the size to list in place of the true one."""
        self.has_xet = True

    def route(self, request: OriginRequest) -> OriginResponse:
        token = request.headers.get("authorization", "").removeprefix("Bearer ")
        if self.rejection is not None:
            return self.rejection
        if self.limits_anonymous and not token:
            return OriginResponse(429, headers={"ratelimit": '"api";r=0;t=55'})
        if token == EXPIRED_HUB_TOKEN:
            return OriginResponse(401)
        if token == REVOKED_HUB_TOKEN:
            return OriginResponse(403, headers={"x-error-message": "The token lacks permissions"})
        if request.path == "/api/whoami-v2":
            return OriginResponse(200 if token else 401, json.dumps({"name": token}).encode())
        match re.sub("^(/api)?/(models|kernels)", "", request.path).split("/")[1:]:
            case "me", "private", *_ if token not in self.tokens:
                return OriginResponse(401, headers={"x-error-code": "RepoNotFound"})
            case "me", "model" | "gated" | "private" as name, action, *rest:
                may_read = name not in self.gated or token in self.tokens
                response = self._serve(request, name, action, "/".join(rest[1:]), may_read=may_read)
                response.headers["set-cookie"] = f"session={token}; Path=/"
                return response
        return OriginResponse(404, headers={"x-error-code": "RepoNotFound"})

    def _serve(
        self, request: OriginRequest, name: str, action: str, path: str, *, may_read: bool
    ) -> OriginResponse:
        if action == "revision":
            about = {"sha": COMMIT, "pipeline_tag": "x", "downloads": len(self.log)}
            flags = {"gated": name in self.gated and "manual", "private": name == "private"}
            about["siblings"] = [{"rfilename": path} for path in self.files]
            about["id"] = f"me/{name}"
            if self.reports_visibility:
                about |= flags
            return OriginResponse(body=json.dumps(about).encode())
        if action == "refs":
            refs = {
                kind: [{"name": ref, "ref": f"refs/{prefix}/{ref}", "targetCommit": COMMIT}]
                for kind, prefix, ref in (("branches", "heads", "main"), ("tags", "tags", "v1"))
            }
            return OriginResponse(body=json.dumps(refs | {"converts": []}).encode())
        if action == "commits":
            details = {
                "title": "",
                "message": "",
                "date": "2024-01-01T00:00:00.000Z",
                "authors": [],
            }
            history = [{"id": commit_id, **details} for commit_id in (COMMIT, "b0" * 20)]
            return OriginResponse(body=json.dumps(history).encode())
        if action == "tree":
            return self._list_directory(request, path, may_read=may_read)
        if action == "paths-info":
            paths = [path for path in json.loads(request.body)["paths"] if path in self.files]
            entries = [self._describe(path, may_read=may_read) for path in paths]
            return OriginResponse(body=json.dumps(entries).encode())
        if not may_read and path != "README.md":
            return replace(self.denial, headers=dict(self.denial.headers))
        if action == "auth-check":
            return OriginResponse(body=b"OK")
        if action == "xet-read-token":
            granted = f"xet-for-{request.headers.get('authorization', 'anyone')}"
            return OriginResponse(200, b"{}", {"x-xet-access-token": granted})
        if path not in self.files:
            return OriginResponse(404, headers={"x-error-code": "EntryNotFound"})
        data = self.files[path]
        etag = hashlib.sha256(data).hexdigest() if len(data) > 2**20 else compute_git_blob_id(data)
        headers = {"etag": f'"{etag}"', "x-repo-commit": COMMIT}
        if self.has_xet and len(data) > 2**20:
            headers["x-xet-hash"] = XET_HASH
        return OriginResponse(200, data, headers, is_file=True)

    def _list_directory(
        self, request: OriginRequest, directory: str, *, may_read: bool
    ) -> OriginResponse:
        query, prefix = dict(parse_qsl(request.query)), directory and f"{directory}/"
        paths = [path for path in self.files if path.startswith(prefix)]
        if query.get("recursive", "").lower() != "true":
            paths = [prefix + path.removeprefix(prefix).partition("/")[0] for path in paths]
        paths, start = sorted(set(paths)), int(query.get("cursor", 0))
        stop, headers = start + HUB_PAGE_SIZE, {}
        if stop < len(paths):
            url = f"{self.address}{request.path}?{urlencode(query | {'cursor': stop})}"
            headers["link"] = f'<{url}>; rel="next"'
        entries = [self._describe(path, may_read=may_read) for path in paths[start:stop]]
        return OriginResponse(200, json.dumps(entries).encode(), headers)

    def _describe(self, path: str, *, may_read: bool) -> dict[str, object]:
        if path not in self.files:
            return {"type": "directory", "path": path, "size": 0, "oid": COMMIT}
        data = self.files[path]
        size = self.reported_sizes.get(path, len(data))
        entry = {"type": "file", "path": path, "size": size, "oid": compute_git_blob_id(data)}
        if len(data) > 2**20:
            oid = hashlib.sha256(data).hexdigest() if may_read else "*" * 64
            entry["lfs"] = {"oid": oid, "size": size, "pointerSize": 134}
            entry["xetHash"] = XET_HASH if may_read else "*" * 64
        return entry
