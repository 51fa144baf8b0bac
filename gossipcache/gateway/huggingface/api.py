"""The Hugging Face Hub API, as used by `hf` and `huggingface_hub`.

Each revision (a branch, tag or commit id) is a ref named `hub/models/ID`, with the revision as its
tag. It points to a `Commit`, which lists the files. Readers of a branch therefore see a consistent
snapshot, and a new commit stores only the files that changed.

Small files are sent inline with the commit. Large ones are uploaded beforehand through Git LFS.
"""

from __future__ import annotations

import hashlib
import hmac
import re
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Callable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import aclosing, suppress
from datetime import UTC, datetime
from functools import partial
from itertools import accumulate
from typing import Annotated, Any, Literal, NamedTuple, TypeVar
from urllib.parse import parse_qsl, quote
from weakref import WeakValueDictionary

import msgspec
import trio

from gossipcache.errors import (
    Conflict,
    GossipcacheError,
    IntegrityError,
    NotFound,
    NotPermitted,
    PreconditionFailed,
    UsageError,
)
from gossipcache.gateway.auth import Permission
from gossipcache.gateway.frontend import (
    UNKNOWN_PATH_HINT,
    Frontend,
    FrontendContext,
    build_auth_challenge_headers,
)
from gossipcache.gateway.huggingface.commits import (
    COMMIT_MEDIA_TYPE,
    DEFAULT_OWNER,
    MAIN_BRANCH,
    Commit,
    HubNotFound,
    RepoFile,
    Repository,
    compute_git_blob_id,
    decode_commit,
    encode_commit,
    validate_repo_path,
)
from gossipcache.gateway.huggingface.mirror import HubMirror, Revision
from gossipcache.gateway.huggingface.single_flight import CLAIM_MEDIA_TYPE
from gossipcache.gateway.huggingface.upstream import UpstreamHub
from gossipcache.gateway.objects.refs import OCTETS, Content, Value
from gossipcache.httpd.connection import Headers
from gossipcache.httpd.exchange import (
    Exchange,
    HttpRequest,
    decode_json,
    parse_uint,
    status_for_error,
)
from gossipcache.model.ids import derive_task_id
from gossipcache.requests import MAX_BATCH_ENTRIES, MAX_BATCHED_FILE_BYTES
from gossipcache.system.filesystem import Buffer

JSON_HEADER = ("content-type", "application/json; charset=utf-8")
MAX_COMMIT_LINE_BYTES = 2 * MAX_BATCHED_FILE_BYTES
"""A line of a commit request can hold one small file in base64."""
INLINE_BATCH_BYTES = 16 * 2**20
MAX_ERROR_HEADER_BYTES = 1000
MAX_REQUEST_BYTES = 8 * 2**20
MAX_FILES_PER_COMMIT = 100_000
"""Applies separately to the files and to the directories of a commit."""
MAX_COMMIT_BYTES = 32 * 2**20
OFFLOAD_THRESHOLD_FILES = 500
"""Commits with more files than this are processed in a worker thread."""
TREE_PAGE_SIZE = 5000
MAX_HISTORY_COMMITS = 100
MAX_CACHED_COMMITS = 16
MAX_CACHED_FILES = 200_000
UPLOAD_URL_LIFETIME_S = 24 * 3600
_REPO_KINDS = ("models", "datasets", "spaces")
_REPO_ACTION_PATTERN = re.compile(
    "branch|commits?|info|paths-info|preupload|refs|resolve|revision|tag|tree|xet-write-token"
)
"""The path segments that can follow a repository id."""
_RESERVED_OWNERS = frozenset(("api", "cache", "datasets", "lfs", "s3", "spaces", "v2"))
"""Path prefixes that would be ambiguous as the owner of a model."""
_REPO_NAME_PATTERN = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,95}")
_COMMIT_ID_PATTERN = re.compile(r"[0-9a-f]{40}")
_SHA256_PATTERN = re.compile(r"[0-9a-f]{64}")

T = TypeVar("T")
RefKind = Literal["heads", "tags"]


class _StoredCommit(NamedTuple):
    id: str
    content: Content


class HubFrontend(Frontend):
    """The front end for the Hugging Face Hub API.

    It handles every path that no other front end claims, because Hub clients require an endpoint
    without a path prefix.
    """

    def __init__(self, context: FrontendContext) -> None:
        super().__init__(context)
        self._commits: dict[str, Commit] = {}
        """LRU cache of decoded commits, by digest."""
        address = context.node.services.config.gateway.hub_origin
        self._mirror = HubMirror(context, None if address is None else UpstreamHub(address))
        self._offload_lock = trio.Lock()
        self._commit_locks: WeakValueDictionary[str, trio.Lock] = WeakValueDictionary()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the mirror's background tasks."""
        await self._mirror.run(task_status=task_status)

    def get_required_permission(self, request: HttpRequest) -> Permission:
        """Return the required permission. `paths-info` is a POST, but needs only read access."""
        with suppress(NotFound):  # The path may not name a repository.
            if request.method == "POST" and _parse_repo_path(request)[1] == "paths-info":
                return "read"
        return super().get_required_permission(request)

    def get_granted_permission(self, request: HttpRequest) -> Permission | None:
        """Return the permission granted by the request's token or signed upload URL.

        Signed URLs are needed because clients do not send their token with LFS uploads.
        """
        is_upload = request.method == "PUT" and request.path[0] == "lfs" and len(request.path) == 2
        if not is_upload or self.access.tokens is None:
            return super().get_granted_permission(request)
        until, signature = request.query.get("until", ""), request.query.get("signature", "")
        if (parse_uint(until) or 0) < self.get_cluster_time():
            return None
        permissions = [
            permission
            for permission, token in self.access.tokens
            if hmac.compare_digest(
                _sign_upload_url(token, request.path[-1], until).encode(), signature.encode()
            )
        ]
        return permissions[0] if permissions else None

    async def handle_request(self, exchange: Exchange) -> None:
        request = exchange.request
        match request.method, *request.path:
            case "GET", "api", "whoami-v2":
                await _respond_json(exchange, {"type": "user", "name": DEFAULT_OWNER, "orgs": []})
            case "POST", "api", "validate-yaml":
                await _respond_json(exchange, {"errors": [], "warnings": []})
            case "POST", "api", "repos", "create":
                await self._create_repo(exchange)
            case "DELETE", "api", "repos", "delete":
                await self._delete_repo(exchange)
            case "PUT", "lfs", oid if _SHA256_PATTERN.fullmatch(oid):
                await self.blobs.receive(exchange, f"sha256:{oid}")
                await exchange.respond(200, b"", [])
            case _:
                await self._handle_repo_request(exchange, *_parse_repo_path(request))

    async def _handle_repo_request(
        self, exchange: Exchange, repository: Repository, action: str, rest: Sequence[str]
    ) -> None:
        """Dispatch a request that concerns a single repository.

        `rest` contains the path segments that follow the action.
        """
        revision, path = rest[0] if rest else MAIN_BRANCH, "/".join(rest[1:])
        match exchange.request.method, action:
            case "GET" | "HEAD", "resolve":
                await self._send_file(exchange, repository, revision, path)
            case "GET", "revision":
                commit = await self._resolve_commit(repository, revision)
                with_sizes = _parse_bool_param(exchange.request.query.get("blobs"))
                about = partial(_build_repo_info, repository, commit, with_sizes=with_sizes)
                await self._respond_json_in_thread(exchange, commit, about)
            case "GET", "tree":
                await self._send_directory_listing(exchange, repository, revision, path)
            case "POST", "paths-info":
                await self._send_paths_info(exchange, repository, revision)
            case "GET", "refs":
                await self._send_branches_and_tags(exchange, repository)
            case "GET", "commits":
                await self._send_commit_history(exchange, repository, revision)
            case "POST", "preupload":
                await self._handle_preupload(exchange, repository, revision)
            case "POST", "info":
                await self._handle_lfs_batch(exchange)
            case "POST", "commit":
                await self._receive_commit(exchange, repository, revision)
            case "POST", "branch":
                await self._create_branch(exchange, repository, revision)
            case "POST", "tag":
                await self._create_tag(exchange, repository, revision)
            case "DELETE", "branch" | "tag":
                if revision == MAIN_BRANCH or not await self.refs.delete(repository.cid, revision):
                    raise _make_revision_not_found_error(repository, revision)
                await exchange.respond(200, b"", [])
            case "GET", "xet-write-token":
                # The client's error shows only the URL, so we put the instructions there.
                link = "/set-HF_HUB_DISABLE_XET=1-to-upload-files-of-this-size"
                await exchange.respond(307, b"", [("location", link)])
            case method, _:
                raise NotFound(
                    f"no such endpoint: {method} {exchange.request.target}", UNKNOWN_PATH_HINT
                )

    async def send_error(self, exchange: Exchange, error: GossipcacheError) -> None:
        """Send an error response with the headers that Hub clients use to identify the error."""
        text = str(error)
        line = text.encode("ascii", "replace").decode().replace("\n", " ")[:MAX_ERROR_HEADER_BYTES]
        headers = [JSON_HEADER, ("x-error-message", line), *build_auth_challenge_headers(error)]
        if isinstance(error, HubNotFound):
            headers.append(("x-error-code", error.hub_error_code))
        await exchange.respond(
            status_for_error(error), msgspec.json.encode({"error": text}), headers
        )

    # Reading

    async def _resolve_commit(self, repository: Repository, revision: str) -> Commit:
        """Return the commit that a revision points to, or raise `HubNotFound`."""
        return await self._read_commit((await self._resolve_revision(repository, revision)).value)

    async def _resolve_revision(self, repository: Repository, revision: str) -> Revision:
        """Resolve a revision, or raise `HubNotFound`."""
        if (found := await self._mirror.resolve_revision(repository, revision)) is not None:
            return found
        if (
            revision != MAIN_BRANCH
            and await self.refs.find(repository.cid, MAIN_BRANCH) is not None
        ):
            raise _make_revision_not_found_error(repository, revision)
        raise HubNotFound(
            "RepoNotFound", f"no such repository: {repository.path}", "upload it first"
        )

    async def _read_commit(self, value: Value) -> Commit:
        commit = self._commits.pop(value.digest, None)
        if commit is None:
            content = value.contents[0]
            if content.size > MAX_COMMIT_BYTES:
                raise _make_commit_too_large_error()
            data = await self.blobs.read(content)
            commit = await self._run_in_thread_if_slow(
                partial(_verify_and_decode_commit, data, value.digest),
                is_long=len(data) > MAX_BATCHED_FILE_BYTES,
            )
        self._commits[value.digest] = commit
        while len(self._commits) > MAX_CACHED_COMMITS or (
            len(self._commits) > 1
            and sum(len(item.files) for item in self._commits.values()) > MAX_CACHED_FILES
        ):
            del self._commits[next(iter(self._commits))]
        return commit

    async def _run_in_thread_if_slow(self, work: Callable[[], T], *, is_long: bool) -> T:
        """Call `work`, in a worker thread if `is_long` is set, to keep the event loop responsive.

        Only one such thread runs at a time, because each competes with the event loop for the GIL.
        """
        if not is_long:
            return work()
        async with self._offload_lock:
            return await self.node.services.env.workers.run(work)

    async def _respond_json_in_thread(
        self, exchange: Exchange, commit: Commit, build_body: Callable[[], object]
    ) -> None:
        """Build a JSON response from a commit, in a worker thread if necessary, and send it."""
        body = await self._run_in_thread_if_slow(
            lambda: msgspec.json.encode(build_body()),
            is_long=len(commit.files) > OFFLOAD_THRESHOLD_FILES,
        )
        await exchange.respond(200, body, [JSON_HEADER])

    async def _send_file(
        self, exchange: Exchange, repository: Repository, revision: str, path: str
    ) -> None:
        commit = await self._resolve_commit(repository, revision)
        file = commit.files.get(path)
        if file is None:
            raise _make_entry_not_found_error(repository, path)
        etag = f'"{file.etag}"'
        headers = [
            ("x-repo-commit", commit.id),
            ("x-linked-size", str(file.size)),
            ("x-linked-etag", etag),
            ("content-type", OCTETS),
        ]
        if exchange.request.method == "GET" and self._mirror.needs_verification(file):
            await self._mirror.send_verified_file(exchange, repository, path, file, headers)
        else:
            await self.blobs.send(exchange, [Content(file.digest, file.size)], etag, headers)

    async def _send_directory_listing(
        self, exchange: Exchange, repository: Repository, revision: str, directory: str
    ) -> None:
        """Send one page of a directory listing."""
        request = exchange.request
        commit = await self._resolve_commit(repository, revision)
        start = request.query.get("cursor", "")
        is_recursive = _parse_bool_param(request.query.get("recursive"))

        def list_paths() -> tuple[dict[str, RepoFile | None], list[str]]:
            found = _list_directory(commit.files, directory, recursive=is_recursive)
            return found, sorted(path for path in found if path > start)

        found, paths = await self._run_in_thread_if_slow(
            list_paths, is_long=len(commit.files) > OFFLOAD_THRESHOLD_FILES
        )
        if directory and not found:
            raise _make_entry_not_found_error(repository, directory)
        headers = []
        if len(paths) > TREE_PAGE_SIZE:
            paths = paths[:TREE_PAGE_SIZE]
            others = [(name, text) for name, text in request.query_items if name != "cursor"]
            query = "&".join(f"{quote(n)}={quote(t)}" for n, t in [*others, ("cursor", paths[-1])])
            link = f"{_get_base_url(request)}{request.target.partition('?')[0]}?{query}"
            headers.append(("link", f'<{link}>; rel="next"'))
        expand = _parse_bool_param(request.query.get("expand"))
        entries = [_build_tree_entry(commit, path, found[path], expand=expand) for path in paths]
        await _respond_json(exchange, entries, headers)

    async def _send_paths_info(
        self, exchange: Exchange, repository: Repository, revision: str
    ) -> None:
        """Send the entries for the requested paths, omitting those that do not exist."""
        data = await exchange.read_body(MAX_REQUEST_BYTES)
        if exchange.request.headers.get("content-type", "").startswith("application/json"):
            query = _decode_json_body(data, _PathsInfoRequest)
        else:
            try:
                form = parse_qsl(
                    data.decode("utf-8", "replace"), max_num_fields=MAX_FILES_PER_COMMIT
                )
            except ValueError as error:
                raise _make_commit_too_large_error() from error
            paths = [text for name, text in form if name == "paths"]
            query = _PathsInfoRequest(paths, _parse_bool_param(dict(form).get("expand")))
        commit = await self._resolve_commit(repository, revision)

        def build_body() -> list[dict[str, Any]]:
            found = _list_directory(commit.files, "", recursive=True)
            return [
                _build_tree_entry(commit, path, found[path], expand=query.expand)
                for path in dict.fromkeys(query.paths)
                if path in found
            ]

        await self._respond_json_in_thread(exchange, commit, build_body)

    async def _send_branches_and_tags(self, exchange: Exchange, repository: Repository) -> None:
        revisions = {
            MAIN_BRANCH: (await self._resolve_revision(repository, MAIN_BRANCH)).value.metadata
        }
        async for name in self._iter_revisions(repository):
            if name != MAIN_BRANCH and not _COMMIT_ID_PATTERN.fullmatch(name):
                revision = await self._mirror.find_stored_revision(repository, name)
                if revision is not None:
                    revisions[name] = revision.value.metadata
        found: dict[str, list[dict[str, str]]] = {"heads": [], "tags": []}
        for name, metadata in sorted(revisions.items()):
            kind, commit = metadata.get("kind", ""), metadata.get("commit")
            if kind in found:
                ref = f"refs/{kind}/{name}"
                found[kind].append({"name": name, "ref": ref, "targetCommit": commit or ""})
        await _respond_json(
            exchange, {"branches": found["heads"], "tags": found["tags"], "converts": []}
        )

    async def _iter_revisions(self, repository: Repository) -> AsyncGenerator[str, None]:
        async with aclosing(self.refs.entries(repository.cid)) as entries:
            async for entry in entries:
                if entry.cid != repository.cid:
                    return
                if entry.value is not None and entry.value.type != CLAIM_MEDIA_TYPE:
                    yield entry.tag  # noqa: ASYNC119 (no cancel scope)

    async def _send_commit_history(
        self, exchange: Exchange, repository: Repository, revision: str
    ) -> None:
        commit = await self._resolve_commit(repository, revision)
        history = [_build_commit_info(commit)]
        while commit.parent and len(history) < MAX_HISTORY_COMMITS:
            commit = await self._resolve_commit(repository, commit.parent)
            history.append(_build_commit_info(commit))
        await _respond_json(exchange, history)

    # Writing

    async def _create_repo(self, exchange: Exchange) -> None:
        repository = _decode_json_body(await exchange.read_body(), _RepoRequest).repository
        await self._mirror.check_upload_allowed(repository)
        link = {"url": f"{_get_base_url(exchange.request)}/{repository.path}"}
        if await self.refs.find(repository.cid, MAIN_BRANCH) is None:
            first = await self._store_commit(
                repository, Commit({}, "initial commit", self._format_current_time())
            )
            with suppress(PreconditionFailed):  # Another client created it concurrently.
                await self._set_revision(repository, MAIN_BRANCH, first, instead_of="none")
                await _respond_json(exchange, link)
                return
        # Clients that pass exist_ok=True read the URL from this response.
        body = {"error": f"{repository.path} already exists"} | link
        await exchange.respond(409, msgspec.json.encode(body), [JSON_HEADER])

    async def _delete_repo(self, exchange: Exchange) -> None:
        """Delete a repository's refs, but not its blobs, which other repositories may share."""
        repository = _decode_json_body(await exchange.read_body(), _RepoRequest).repository
        await self._resolve_commit(repository, MAIN_BRANCH)
        # Delete `main` last, so that the deletion can be retried after a failure.
        names = [name async for name in self._iter_revisions(repository)]
        for name in sorted(names, key=MAIN_BRANCH.__eq__):
            await self.refs.delete(repository.cid, name)
        await exchange.respond(200, b"", [])

    async def _handle_preupload(
        self, exchange: Exchange, repository: Repository, revision: str
    ) -> None:
        """Tell the client which files to send inline and which already exist."""
        plan = _decode_json_body(await exchange.read_body(MAX_REQUEST_BYTES), _PreuploadRequest)
        commit = await self._resolve_commit(repository, revision)
        results = []
        for file in plan.files:
            # `datasets.push_to_hub` deletes its Parquet files before committing, so they need LFS.
            is_small = file.size <= MAX_BATCHED_FILE_BYTES and not file.path.endswith(".parquet")
            mode = "regular" if is_small else "lfs"
            result = {"path": file.path, "uploadMode": mode, "shouldIgnore": False}
            if (present := commit.files.get(file.path)) is not None:
                result["oid"] = present.etag
            results.append(result)
        await _respond_json(exchange, {"files": results})

    async def _handle_lfs_batch(self, exchange: Exchange) -> None:
        """Return upload URLs for the missing objects (Git LFS batch API)."""
        batch = _decode_json_body(await exchange.read_body(MAX_REQUEST_BYTES), _LfsBatchRequest)
        found = await self.blobs.find_all(f"sha256:{item.oid}" for item in batch.objects)
        results: list[dict[str, Any]] = []
        for item in batch.objects:
            result: dict[str, Any] = {"oid": item.oid, "size": item.size}
            if f"sha256:{item.oid}" not in found:
                link = self._build_upload_url(exchange.request, item.oid)
                result["actions"] = {"upload": {"href": link}}
            results.append(result)
        await _respond_json(exchange, {"transfer": "basic", "objects": results})

    def _build_upload_url(self, request: HttpRequest, oid: str) -> str:
        link = f"{_get_base_url(request)}/lfs/{oid}"
        if self.access.tokens is None:
            return link
        token = request.headers.get("authorization", "").partition(" ")[2].strip()
        until = str(int(self.get_cluster_time()) + UPLOAD_URL_LIFETIME_S)
        return f"{link}?until={until}&signature={_sign_upload_url(token, oid, until)}"

    async def _receive_commit(
        self, exchange: Exchange, repository: Repository, revision: str
    ) -> None:
        if "create_pr" in exchange.request.query or _COMMIT_ID_PATTERN.fullmatch(revision):
            raise UsageError("commits must target a branch", "use a branch name such as 'main'")
        await self._mirror.check_upload_allowed(repository)
        changes = _CommitChanges()
        async with aclosing(exchange.iter_body()) as body, aclosing(_iter_lines(body)) as lines:
            async for line in lines:
                changes.add_line(_decode_json_body(line, _CommitLine))
                if not changes.path_count % OFFLOAD_THRESHOLD_FILES:
                    await trio.lowlevel.checkpoint()
                if (
                    changes.inline_bytes > INLINE_BATCH_BYTES
                    or len(changes.inline_files) >= MAX_BATCH_ENTRIES
                ):
                    await self._store_inline_files(changes)
        await self._store_inline_files(changes)
        found = await self.blobs.find_all(changes.lfs_digests.values())
        for path, digest in changes.lfs_digests.items():
            if digest not in found:
                raise UsageError(
                    f"the content of {path!r} has not been uploaded", "retry the upload"
                )
            changes.files[path] = RepoFile(found[digest].size, digest)
        # Serialize commits, because all but one of several concurrent ones would have to retry.
        async with self._commit_locks.setdefault(repository.cid, trio.Lock()):
            commit_id = await self._commit_to_branch(repository, revision, changes)
        link = f"{_get_base_url(exchange.request)}/{repository.path}/commit/{commit_id}"
        result = {"success": True, "commitOid": commit_id, "commitUrl": link, "hookOutput": ""}
        await _respond_json(exchange, result)

    async def _store_inline_files(self, changes: _CommitChanges) -> None:
        small, changes.inline_files, changes.inline_bytes = changes.inline_files, {}, 0
        contents = await self.blobs.put_batch(list(small.values()))
        for (path, data), content in zip(small.items(), contents, strict=True):
            changes.files[path] = RepoFile(content.size, content.digest, compute_git_blob_id(data))

    async def _commit_to_branch(
        self, repository: Repository, branch: str, changes: _CommitChanges
    ) -> str:
        """Add a commit to a branch and return its id, rebasing over concurrent commits.

        Raises:
            PreconditionFailed: The client named a parent that is no longer the branch's head.
        """
        while True:
            head = await self._resolve_revision(repository, branch)
            if head.version is None:
                raise NotPermitted(
                    f"branch {branch!r} of {repository.path} is owned by another node",
                    "use another name, or upload through the gateway of that node",
                )
            parent = await self._read_commit(head.value)
            if changes.parent not in ("", parent.id):
                raise PreconditionFailed(
                    f"the parent commit is no longer the head of {branch}",
                    "download the latest revision and try again",
                )
            is_long = len(parent.files) + len(changes.files) > OFFLOAD_THRESHOLD_FILES
            files = await self._run_in_thread_if_slow(
                partial(changes.apply, parent.files), is_long=is_long
            )
            if files == parent.files:
                return parent.id
            commit = Commit(
                files, changes.title, self._format_current_time(), parent.id, about=parent.about
            )
            saved = await self._store_commit(repository, commit)
            try:
                await self._set_revision(repository, branch, saved, instead_of=head.version)
            except PreconditionFailed:
                continue
            return saved.id

    async def _create_branch(self, exchange: Exchange, repository: Repository, name: str) -> None:
        start = _decode_json_body(
            await exchange.read_body() or b"{}", _CreateBranchRequest
        ).starting_point
        await self._create_named_revision(exchange, repository, name, start, "heads")

    async def _create_tag(self, exchange: Exchange, repository: Repository, revision: str) -> None:
        name = _decode_json_body(await exchange.read_body(), _CreateTagRequest).tag
        await self._create_named_revision(exchange, repository, name, revision, "tags")

    async def _create_named_revision(
        self, exchange: Exchange, repository: Repository, name: str, start: str, kind: RefKind
    ) -> None:
        """Create a branch or tag at the revision `start`."""
        if _COMMIT_ID_PATTERN.fullmatch(name):
            raise UsageError(
                "a branch or tag name must not look like a commit ID", "use another name"
            )
        await self._mirror.check_upload_allowed(repository)
        value = (await self._resolve_revision(repository, start)).value
        saved = _StoredCommit(value.metadata["commit"], value.contents[0])
        try:
            await self._set_revision(repository, name, saved, kind, instead_of="none")
        except PreconditionFailed as error:
            raise Conflict(f"revision {name!r} already exists", "use another name") from error
        await exchange.respond(200, b"", [])

    async def _store_commit(self, repository: Repository, commit: Commit) -> _StoredCommit:
        """Store a commit and create the ref for its id."""
        is_long = len(commit.files) > OFFLOAD_THRESHOLD_FILES
        commit_id, data = await self._run_in_thread_if_slow(
            partial(encode_commit, commit), is_long=is_long
        )
        if len(data) > MAX_COMMIT_BYTES:
            raise _make_commit_too_large_error()
        referrer = derive_task_id(f"sha256:{hashlib.sha256(data).hexdigest()}", "")
        await self.collector.note_need(
            [file.digest for file in commit.files.values() if not file.source], referrer
        )
        saved = _StoredCommit(commit_id, await self.blobs.put_bytes(data))
        await self._set_revision(repository, commit_id, saved)
        return saved

    def _format_current_time(self) -> str:
        now = datetime.fromtimestamp(self.get_cluster_time(), UTC)
        return now.strftime("%Y-%m-%dT%H:%M:%S.%f")[:-3] + "Z"

    async def _set_revision(
        self,
        repository: Repository,
        revision: str,
        saved: _StoredCommit,
        kind: RefKind = "heads",
        *,
        instead_of: str | None = None,
    ) -> None:
        """Point a revision at a commit; see `Names.put`."""
        metadata = {"commit": saved.id, "kind": kind}
        await self.put_ref(
            repository.cid,
            saved.content,
            revision,
            kind=COMMIT_MEDIA_TYPE,
            metadata=metadata,
            instead_of=instead_of,
        )


# Request bodies


class _PathsInfoRequest(msgspec.Struct):
    paths: list[str]
    expand: bool = False


class _RepoRequest(msgspec.Struct):
    name: str
    organization: str | None = None
    type: Literal["model", "dataset", "space"] | None = None

    @property
    def repository(self) -> Repository:
        parts = [self.organization or DEFAULT_OWNER, *self.name.split("/")][-2:]
        kind = f"{self.type or 'model'}s"
        is_free = kind != "models" or parts[0] not in _RESERVED_OWNERS
        if not all(map(_REPO_NAME_PATTERN.fullmatch, parts)) or not is_free:
            raise UsageError(f"invalid repository name: {'/'.join(parts)!r}", "use another name")
        return Repository(kind, "/".join(parts))


class _PreuploadFile(msgspec.Struct):
    path: str
    size: int


class _PreuploadRequest(msgspec.Struct):
    files: list[_PreuploadFile]


class _LfsObject(msgspec.Struct):
    oid: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{64}$")]
    size: int


class _LfsBatchRequest(msgspec.Struct):
    objects: list[_LfsObject]


class _CreateBranchRequest(msgspec.Struct, rename="camel"):
    starting_point: str = MAIN_BRANCH


class _CreateTagRequest(msgspec.Struct):
    tag: str


class _CommitLineFields(msgspec.Struct, rename="camel"):
    """The union of the fields of all line types in a commit request."""

    path: str = ""
    content: bytes = b""
    oid: str = ""
    summary: str = ""
    parent_commit: str = ""


class _CommitLine(msgspec.Struct):
    key: Literal["header", "file", "lfsFile", "deletedFile", "deletedFolder"]
    value: _CommitLineFields


class _CommitChanges:
    """The changes accumulated from the lines of a commit request."""

    def __init__(self) -> None:
        self.title = ""
        self.parent = ""
        """The required parent commit, or "" for any."""
        self.files: dict[str, RepoFile] = {}
        self.lfs_digests: dict[str, str] = {}
        """Digests of the files uploaded through Git LFS, by path."""
        self.inline_files: dict[str, bytes] = {}
        """Inline files that have not been stored yet, by path."""
        self.inline_bytes = 0
        self._deleted: set[str] = set()
        self._deleted_directories: set[str] = set()
        self.path_count = 0
        """Number of paths added or deleted so far."""

    def add_line(self, line: _CommitLine) -> None:
        """Record one line of the request; raise `UsageError` if it is invalid."""
        value = line.value
        if line.key == "header":
            self.title, self.parent = value.summary, value.parent_commit
            return
        path = value.path.removesuffix("/")
        validate_repo_path(path)
        match line.key:
            case "file":
                self.inline_files[path] = value.content
                self.inline_bytes += len(value.content)
            case "lfsFile":
                self.lfs_digests[path] = f"sha256:{value.oid}"
            case "deletedFile":
                self._deleted.add(path)
            case "deletedFolder":
                self._deleted_directories.add(path)
        self.path_count += 1
        if self.path_count > MAX_FILES_PER_COMMIT:
            raise _make_commit_too_large_error()

    def apply(self, files: Mapping[str, RepoFile]) -> dict[str, RepoFile]:
        """Return `files` with the changes applied; raise `UsageError` if the result is invalid."""
        kept = {
            path: file
            for path, file in files.items()
            if path not in self._deleted
            and self._deleted_directories.isdisjoint(_iter_parent_directories(path))
        }
        after = dict(sorted((kept | self.files).items()))
        directories: set[str] = set()
        for path in after:
            directories.update(_iter_parent_directories(path))
            if max(len(after), len(directories)) > MAX_FILES_PER_COMMIT:
                raise _make_commit_too_large_error()
        if both := directories & after.keys():
            raise UsageError(
                f"{min(both)!r} would be both a file and a directory",
                "delete the existing entry first",
            )
        return after


# Response bodies


def _build_repo_info(repository: Repository, commit: Commit, *, with_sizes: bool) -> dict[str, Any]:
    files: list[dict[str, Any]] = []
    for path, file in commit.files.items():
        files.append({"rfilename": path})
        if with_sizes:
            files[-1] |= {"size": file.size, "blobId": file.git_id}
            if not file.blob:
                files[-1]["lfs"] = {"sha256": file.etag, **file.lfs_sizes}
    body = {"id": repository.id, "tags": [], "downloads": 0, "likes": 0, **commit.about}
    body |= {"private": False, "gated": False, "disabled": False}
    return body | {"sha": commit.id, "lastModified": commit.date, "siblings": files}


def _build_tree_entry(
    commit: Commit, path: str, file: RepoFile | None, *, expand: bool
) -> dict[str, Any]:
    """Build a tree entry for a file, or for a directory if `file` is None."""
    entry: dict[str, Any] = {"type": "directory", "path": path, "size": 0, "oid": commit.id}
    if file is not None:
        entry |= {"type": "file", "size": file.size, "oid": file.git_id}
        if not file.blob:
            entry["lfs"] = {"oid": file.etag, **file.lfs_sizes}
    if expand:
        entry["lastCommit"] = _build_commit_info(commit)
    return entry


def _build_commit_info(commit: Commit) -> dict[str, Any]:
    body = {"id": commit.id, "title": commit.title, "message": "", "date": commit.date}
    return body | {"authors": []}


def _list_directory(
    files: Mapping[str, RepoFile], directory: str, *, recursive: bool
) -> dict[str, RepoFile | None]:
    """Map the path of each entry in a directory to its file, or to None for a subdirectory."""
    start = f"{directory}/" if directory else ""
    found: dict[str, RepoFile | None] = {}
    for path, file in files.items():
        if not path.startswith(start):
            continue
        inner = [
            parent for parent in _iter_parent_directories(path) if len(parent) > len(directory)
        ]
        if recursive or not inner:
            found[path] = file
        for parent in inner if recursive else inner[:1]:
            found[parent] = None
    return found


def _iter_parent_directories(path: str) -> Iterator[str]:
    """Yield the parent directories of a path, outermost first."""
    parts = path.split("/")[:-1]
    return accumulate(parts, "{}/{}".format)


def _verify_and_decode_commit(data: bytes, digest: str) -> Commit:
    """Decode a commit, raising `IntegrityError` if `data` does not match the digest."""
    # If a peer forged the manifest, we may have read only a range, and ranges are not verified.
    if (found := f"sha256:{hashlib.sha256(data).hexdigest()}") != digest:
        raise IntegrityError(f"commit digest mismatch: expected {digest}, found {found}")
    return decode_commit(data)


def _sign_upload_url(token: str, oid: str, until: str) -> str:
    return hmac.new(token.encode(), f"PUT {oid} {until}".encode(), "sha256").hexdigest()


# Paths and bodies


def _parse_repo_path(request: HttpRequest) -> tuple[Repository, str, Sequence[str]]:
    """Split a URL path into the repository, the action and the remaining segments."""
    kind, parts = "models", request.path
    if parts[0] == "api":
        kind, parts = (parts[1], parts[2:]) if len(parts) > 1 else ("", ())
    elif parts[0] in _REPO_KINDS:
        kind, parts = parts[0], parts[1:]
    is_verb = [_REPO_ACTION_PATTERN.fullmatch(part) is not None for part in parts[1:3]]
    if len(parts) == 1 or is_verb in ([True], [True, False]):
        parts = (DEFAULT_OWNER, *parts)
    owner, name, action, *rest = *parts, *("", "", "revision")[len(parts) :]
    name = name.removesuffix(".git")
    if (
        kind not in _REPO_KINDS
        or not _REPO_NAME_PATTERN.fullmatch(owner)
        or not _REPO_NAME_PATTERN.fullmatch(name)
    ):
        raise NotFound(f"no such path: /{'/'.join(request.path)}", UNKNOWN_PATH_HINT)
    return Repository(kind, f"{owner}/{name}"), action, rest


async def _iter_lines(body: AsyncIterator[Buffer]) -> AsyncGenerator[bytes, None]:
    """Yield the lines of a body; raise `UsageError` if one is too long."""
    rest = bytearray()
    async for part in body:
        searched = len(rest)
        rest += part
        while (end := rest.find(b"\n", searched)) >= 0:
            yield bytes(rest[:end])
            del rest[: end + 1]
            searched = 0
        if len(rest) > MAX_COMMIT_LINE_BYTES:
            raise UsageError("line too long in commit request", "upload large files with Git LFS")
    if rest:
        yield bytes(rest)


def _decode_json_body(data: bytes, kind: type[T]) -> T:
    """Decode a JSON request body, or raise `UsageError`."""
    try:
        return decode_json(data, kind)
    except msgspec.DecodeError as error:
        raise UsageError(f"invalid request body: {error}", "upgrade the client") from error


async def _respond_json(exchange: Exchange, body: object, headers: Headers = ()) -> None:
    await exchange.respond(200, msgspec.json.encode(body), [JSON_HEADER, *headers])


def _get_base_url(request: HttpRequest) -> str:
    """Return the gateway's URL as the client sees it, possibly through a TLS proxy."""
    scheme = request.headers.get("x-forwarded-proto", request.scheme)
    return f"{scheme}://{request.headers.get('host', '')}"


def _parse_bool_param(text: str | None) -> bool:
    return (text or "").lower() in ("true", "1")


def _make_commit_too_large_error() -> GossipcacheError:
    return UsageError(
        f"too many files or directories in the commit (maximum {MAX_FILES_PER_COMMIT})",
        "split them across several repositories",
    )


def _make_revision_not_found_error(repository: Repository, revision: str) -> GossipcacheError:
    return HubNotFound("RevisionNotFound", f"{repository.path} has no revision {revision!r}")


def _make_entry_not_found_error(repository: Repository, path: str) -> GossipcacheError:
    return HubNotFound(
        "EntryNotFound", f"no such file in {repository.path}: {path!r}", "check the path"
    )
