"""The Hugging Face Hub API, as used by `hf` and `huggingface_hub`.

A repository is the task `OWNER/MODEL`, with a tag for each branch or tag other than `main`. Its
content is a `Commit`, an index that lists the files and the parent commit. Readers of a branch
therefore see a consistent snapshot, and a new commit stores only the files that changed. An
imported directory is served like a commit, but is read-only.

Small files are sent inline with the commit. Large ones are uploaded beforehand through Git LFS.
"""

from __future__ import annotations

import hmac
import re
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import aclosing, suppress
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
    NodeUnreachable,
    NotFound,
    NotPermitted,
    PreconditionFailed,
    UsageError,
)
from gossipcache.gateway.auth import Permission, Token, current_token, parse_secret
from gossipcache.gateway.frontend import Frontend, FrontendContext, build_auth_challenge_headers
from gossipcache.gateway.huggingface.commits import (
    DEFAULT_OWNER,
    MAIN_BRANCH,
    Commit,
    HubAccessDenied,
    HubNotFound,
    RepoFile,
    Repository,
    build_directory_commit,
    compute_git_blob_id,
    decode_commit,
    derive_commit_id,
    format_commit_date,
    is_commit_id,
    validate_repo_path,
)
from gossipcache.gateway.huggingface.mirror import HubMirror, hub_token
from gossipcache.gateway.huggingface.upstream import UpstreamHub
from gossipcache.gateway.mirror.origin import run_clients
from gossipcache.gateway.objects import (
    DEFAULT_CONTENT_TYPE,
    SANDBOX_HEADER,
    check_name,
    expect_manifest,
    run_with_keepalive,
)
from gossipcache.httpd.connection import Headers
from gossipcache.httpd.exchange import (
    Exchange,
    HttpRequest,
    decode_json,
    parse_uint,
    status_for_error,
)
from gossipcache.model.ids import is_hex_digest
from gossipcache.node.content.indexes import read_document, renew_members, select_blob
from gossipcache.protocol.index import (
    COMMIT_MEDIA_TYPE,
    MAX_INDEX_BYTES,
    compute_sha256_cid,
    is_commit,
)
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.requests import (
    MAX_BATCH_ENTRIES,
    MAX_BATCHED_FILE_BYTES,
    DeleteRequest,
    ImportRequest,
    Metadata,
    TaskQuery,
)
from gossipcache.system.concurrency import map_concurrent
from gossipcache.system.filesystem import Buffer

JSON_HEADER = ("content-type", "application/json; charset=utf-8")
UNKNOWN_PATH_HINT = "files are served under /cache/, and container images under /v2/"
MAX_COMMIT_LINE_BYTES = 2 * MAX_BATCHED_FILE_BYTES
"""A line of a commit request can hold one small file in base64."""
INLINE_BATCH_BYTES = 16 * 2**20
MAX_ERROR_HEADER_BYTES = 1000
MAX_REQUEST_BYTES = 8 * 2**20
MAX_FILES_PER_COMMIT = 100_000
"""Applies separately to the files and to the directories of a commit."""
OFFLOAD_THRESHOLD_FILES = 500
"""Commits with more files than this are processed in a worker thread."""
TREE_PAGE_SIZE = 5000
MAX_HISTORY_COMMITS = 100
MAX_CACHED_COMMITS = 1000
MAX_CACHED_FILES = 200_000
MAX_CONCURRENT_LOOKUPS = 16
TAG_MARKER = ("hub-ref", "tags")
"""The metadata that distinguishes a tag from a branch."""
UPLOAD_URL_LIFETIME_S = 24 * 3600
_REPO_KINDS = ("models", "datasets", "spaces")
_REPO_ACTION_PATTERN = re.compile(
    "branch|commits?|info|paths-info|preupload|refs|resolve|revision|tag|tree|xet-write-token"
)
"""The path segments that can follow a repository id."""
_RESERVED_OWNERS = frozenset(("api", "cache", "datasets", "lfs", "oci", "s3", "spaces", "v2"))
"""Path prefixes that would be ambiguous as the owner of a model."""
_REPO_NAME_PATTERN = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,95}")
_COMBINED_TOKEN_PATTERN = re.compile(r"(?:(.*):)?(hf_[\w.-]+)", re.ASCII)
"""`GATEWAY_TOKEN:HUB_TOKEN` or a Hub token alone, because clients can send only one token."""

T = TypeVar("T")


class _Revision(NamedTuple):
    """A commit, and the task from which it was read."""

    commit: Commit
    signed: SignedManifest | None = None

    @property
    def directory(self) -> SignedManifest | None:
        """The manifest, if this is an imported directory."""
        return self.signed if self.signed and self.signed.manifest.kind == "tree" else None


class HubFrontend(Frontend):
    """The front end for the Hugging Face Hub API.

    It handles every path that no other front end claims, because Hub clients require an endpoint
    without a path prefix.
    """

    def __init__(self, context: FrontendContext) -> None:
        super().__init__(context)
        self._commits: dict[bytes, Commit] = {}
        """LRU cache of decoded commits, by manifest hash."""
        address = context.node.services.config.gateway.hub_origin
        self._origin = None if address is None else UpstreamHub(address)
        self._mirror = HubMirror(context, self._origin, self._read_commit)
        self._offload_lock = trio.Lock()
        self._commit_locks: WeakValueDictionary[str, trio.Lock] = WeakValueDictionary()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        await run_clients([] if self._origin is None else [self._origin], task_status)

    def get_required_permission(self, request: HttpRequest) -> Permission:
        """Return the required permission. `paths-info` is a POST, but needs only read access."""
        with suppress(NotFound):  # The path may not name a repository.
            if request.method == "POST" and _parse_repo_path(request)[1] == "paths-info":
                return "read"
        return super().get_required_permission(request)

    def find_token(self, request: HttpRequest) -> Token | None:
        """Return the request's token, or the one that its upload URL was signed with.

        Signed URLs are needed because clients do not send their token with LFS uploads.
        """
        is_upload = request.method == "PUT" and request.path[0] == "lfs" and len(request.path) == 2
        if not is_upload or (tokens := self.access.tokens) is None:
            return super().find_token(request) or self.access.find_token(
                self._split_secret(request)[0]
            )
        until, signature = request.query.get("until", ""), request.query.get("signature", "")
        if (parse_uint(until) or 0) < self.get_cluster_time():
            return None
        for token in tokens:
            expected = _sign_upload_url(token.secret, request.path[-1], until)
            if hmac.compare_digest(expected.encode(), signature.encode()):
                return token
        return None

    def _split_secret(self, request: HttpRequest) -> tuple[str, str]:
        """Return the request's gateway token and its Hub token, which is never a gateway token."""
        secret = parse_secret(request)
        match = _COMBINED_TOKEN_PATTERN.fullmatch(secret)
        if match is None or self.access.find_token(secret):
            return secret, ""
        return match[1] or "", "" if self.access.find_token(match[2]) else match[2]

    async def handle_request(self, exchange: Exchange) -> None:
        request = exchange.request
        hub_token.set(self._split_secret(request)[1])
        match request.method, *request.path:
            case "GET", "api", "whoami-v2":
                await _respond_json(exchange, {"type": "user", "name": DEFAULT_OWNER, "orgs": []})
            case "POST", "api", "validate-yaml":
                await _respond_json(exchange, {"errors": [], "warnings": []})
            case "POST", "api", "repos", "create":
                await self._create_repo(exchange)
            case "DELETE", "api", "repos", "delete":
                await self._delete_repo(exchange)
            case "PUT", "lfs", oid if is_hex_digest(oid):
                async with aclosing(exchange.iter_body()) as body:
                    await self.objects.put_member(body, f"sha256:{oid}")
                await exchange.respond(200, b"", [])
            case _:
                await self._handle_repo_request(exchange, *_parse_repo_path(request))

    async def _handle_repo_request(
        self, exchange: Exchange, repository: Repository, action: str, rest: Sequence[str]
    ) -> None:
        """Dispatch a request that concerns a single repository.

        `rest` contains the path segments that follow the action.
        """
        check_name(repository.path)  # Some actions use only digests and mirrored revisions.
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
                if revision == MAIN_BRANCH or not await self._delete_revision(repository, revision):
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
        if isinstance(error, HubAccessDenied | HubNotFound):
            headers.append(("x-error-code", error.hub_error_code))
        if isinstance(error, HubNotFound) and error.commit_id:
            headers.append(("x-repo-commit", error.commit_id))
        await exchange.respond(
            status_for_error(error), msgspec.json.encode({"error": text}), headers
        )

    # Reading

    async def _resolve_commit(self, repository: Repository, revision: str) -> Commit:
        """Return the commit that a revision points to, or raise `HubNotFound`."""
        return (await self._resolve_revision(repository, revision)).commit

    async def _resolve_revision(
        self, repository: Repository, revision: str, path: str = ""
    ) -> _Revision:
        """Resolve a branch, tag or commit id in order to read `path`, or raise `HubNotFound`."""
        if not is_commit_id(revision):
            if (signed := await self._mirror.find_published(repository, revision)) is not None:
                return await self._read_revision(signed)
        elif not await self._mirror.has_revision(repository, revision) and (
            found := await self._find_commit(repository, revision)
        ):
            return found
        if (commit := await self._mirror.resolve(repository, revision, path)) is not None:
            return _Revision(commit)
        if revision != MAIN_BRANCH and await self._mirror.find_published(repository, MAIN_BRANCH):
            raise _make_revision_not_found_error(repository, revision)
        raise HubNotFound(
            "RepoNotFound", f"no such repository: {repository.path}", "upload it first"
        )

    async def _find_commit(self, repository: Repository, commit_id: str) -> _Revision | None:
        """Search the repository's branches and tags for a commit, starting with `main`."""
        if found := await self._search_history(repository, MAIN_BRANCH, commit_id):
            return found
        for task in await self.objects.list_tags(repository.path):
            if task.tag and (found := await self._search_history(repository, task.tag, commit_id)):
                return found
        return None

    async def _search_history(
        self, repository: Repository, name: str, commit_id: str
    ) -> _Revision | None:
        """Search the ancestors of a branch or tag, and then the content that it replaced."""
        if (head := await self._mirror.find_published(repository, name)) is None:
            return None
        if found := await self._search_ancestors(head, commit_id):
            return found
        previous = await self._mirror.find_previous(head)
        return None if previous is None else await self._search_ancestors(previous, commit_id)

    async def _search_ancestors(self, head: SignedManifest, commit_id: str) -> _Revision | None:
        if head.manifest.kind == "tree" and derive_commit_id(head.manifest.digest) != commit_id:
            return None
        revision: _Revision | None = await self._read_revision(head)
        while revision is not None and revision.commit.id != commit_id:
            revision = await self._read_parent(revision.commit)
        return revision

    async def _read_parent(self, commit: Commit) -> _Revision | None:
        signed = await self.objects.find(TaskQuery(commit.parent)) if commit.parent else None
        return None if signed is None else await self._read_revision(signed)

    async def _read_revision(self, signed: SignedManifest) -> _Revision:
        return _Revision(await self._read_commit(signed), signed)

    async def _read_commit(self, signed: SignedManifest) -> Commit:
        commit = self._commits.pop(signed.hash, None)
        if commit is None and signed.manifest.kind == "tree":
            async with self.node.open_reader(select_blob(signed), prefetch=False) as reader:
                files = await reader.list_files()
            commit = await self._offload(
                partial(build_directory_commit, signed.manifest, files),
                is_large=len(files) > OFFLOAD_THRESHOLD_FILES,
            )
        elif commit is None:
            data = await read_document(self.node.services, select_blob(signed))
            commit = await self._offload(
                partial(decode_commit, data), is_large=len(data) > MAX_BATCHED_FILE_BYTES
            )
        self._commits[signed.hash] = commit
        while len(self._commits) > MAX_CACHED_COMMITS or (
            len(self._commits) > 1
            and sum(len(item.files) for item in self._commits.values()) > MAX_CACHED_FILES
        ):
            del self._commits[next(iter(self._commits))]
        return commit

    async def _offload(self, work: Callable[[], T], *, is_large: bool) -> T:
        """Call `work`, in a worker thread if `is_large` is set, to keep the event loop responsive.

        Only one such thread runs at a time, because each competes with the event loop for the GIL.
        """
        if not is_large:
            return work()
        async with self._offload_lock:
            return await self.node.services.env.workers.run(work)

    async def _respond_json_in_thread(
        self, exchange: Exchange, commit: Commit, build_body: Callable[[], object]
    ) -> None:
        """Build a JSON response from a commit, in a worker thread if necessary, and send it."""
        body = await self._offload(
            lambda: msgspec.json.encode(build_body()),
            is_large=len(commit.files) > OFFLOAD_THRESHOLD_FILES,
        )
        await exchange.respond(200, body, [JSON_HEADER])

    async def _send_file(
        self, exchange: Exchange, repository: Repository, revision: str, path: str
    ) -> None:
        found = await self._resolve_revision(repository, revision, path)
        file = found.commit.files.get(path)
        if file is None:
            raise _make_entry_not_found_error(repository, found.commit, path)
        etag = f'"{file.etag}"'
        headers = [
            ("x-repo-commit", found.commit.id),
            ("x-linked-size", str(file.size)),
            ("x-linked-etag", etag),
            ("content-type", DEFAULT_CONTENT_TYPE),
        ]
        if exchange.request.method == "HEAD" or not file.size:
            # The listing has everything that we need, so the content is never opened.
            headers += [("etag", etag), ("accept-ranges", "bytes"), SANDBOX_HEADER]
            await exchange.start_response(200, [*headers, ("content-length", str(file.size))])
            await exchange.finish()
        elif found.directory is not None:
            async with self.objects.open(select_blob(found.directory), path) as reader:
                await self.objects.send(exchange, reader, etag, headers)
        elif file.source:
            commit = found.commit
            if found.signed is not None:
                commit = await self._resolve_source(repository, path, file)
            await self._mirror.send_file(exchange, repository, commit, path, headers)
        else:
            async with self.objects.open(TaskQuery(file.digest)) as reader:
                if self._origin is not None:
                    # An upload can override a public model, and a peer may have forged its files.
                    # Aborting the response would not do, because clients resume it.
                    if reader.size != file.size:
                        raise IntegrityError(f"size mismatch for {file.digest}")
                    await run_with_keepalive(exchange, partial(self.objects.verify, reader))
                await self.objects.send(exchange, reader, etag, headers)

    async def _resolve_source(self, repository: Repository, path: str, file: RepoFile) -> Commit:
        """Return the upstream's commit for a file that an uploaded commit says is from there.

        An upload must not decide what is fetched under a hash, nor who may read it.
        """
        if not is_commit_id(file.source):
            raise IntegrityError(f"invalid source of {path!r}: {file.source[:100]!r}")
        commit = await self._mirror.resolve(repository, file.source, path)
        if commit is None:
            raise NodeUnreachable(
                f"cannot fetch {path!r}: no upstream Hub is configured", "set gateway.hub_origin"
            )
        if commit.files.get(path) != file:
            raise IntegrityError(f"cannot fetch {path!r}: it differs from the upstream's file")
        return commit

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

        found, paths = await self._offload(
            list_paths, is_large=len(commit.files) > OFFLOAD_THRESHOLD_FILES
        )
        if directory and not found:
            raise _make_entry_not_found_error(repository, commit, directory)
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
        revisions = {MAIN_BRANCH: await self._resolve_revision(repository, MAIN_BRANCH)}
        for task in await self.objects.list_tags(repository.path):
            # One unreadable revision must not hide the others.
            with suppress(GossipcacheError):
                if task.tag and (signed := await self._mirror.find_published(repository, task.tag)):
                    revisions.setdefault(task.tag, await self._read_revision(signed))
        found: dict[str, list[dict[str, str]]] = {"heads": [], "tags": []}
        for name, (commit, signed) in sorted(revisions.items()):
            kind = "tags" if signed and TAG_MARKER in signed.manifest.metadata else "heads"
            found[kind].append(
                {"name": name, "ref": f"refs/{kind}/{name}", "targetCommit": commit.id}
            )
        await _respond_json(
            exchange, {"branches": found["heads"], "tags": found["tags"], "converts": []}
        )

    async def _send_commit_history(
        self, exchange: Exchange, repository: Repository, revision: str
    ) -> None:
        commit = await self._resolve_commit(repository, revision)
        history = [_build_commit_info(commit)]
        while len(history) < MAX_HISTORY_COMMITS and (parent := await self._read_parent(commit)):
            commit = parent.commit
            history.append(_build_commit_info(commit))
        await _respond_json(exchange, history)

    # Writing

    async def _create_repo(self, exchange: Exchange) -> None:
        repository = _decode_json_body(await exchange.read_body(), _RepoRequest).repository
        await self._mirror.check_upload_allowed(repository)
        link = {"url": f"{_get_base_url(exchange.request)}/{repository.path}"}
        name = repository.build_query(MAIN_BRANCH)
        exists = await self.objects.find(name) is not None
        if not (exists or await self._mirror.has_revision(repository, MAIN_BRANCH)):
            first = Commit({}, "initial commit", format_commit_date(self.get_cluster_time()))
            with suppress(PreconditionFailed):  # Another client created it concurrently.
                await self._publish_commit(name, msgspec.json.encode(first))
                await _respond_json(exchange, link)
                return
        # Clients that pass exist_ok=True read the URL from this response.
        body = {"error": f"{repository.path} already exists"} | link
        await exchange.respond(409, msgspec.json.encode(body), [JSON_HEADER])

    async def _delete_repo(self, exchange: Exchange) -> None:
        """Delete a repository. The sweep then deletes the files that no other one shares."""
        repository = _decode_json_body(await exchange.read_body(), _RepoRequest).repository
        _check_writable(repository, await self._resolve_revision(repository, MAIN_BRANCH))
        # Delete `main` last, so that the deletion can be retried after a failure.
        tags = [task.tag for task in await self.objects.list_tags(repository.path) if task.tag]
        for name in (*tags, MAIN_BRANCH):
            await self._delete_revision(repository, name)
        await exchange.respond(200, b"", [])

    async def _delete_revision(self, repository: Repository, name: str) -> bool:
        """Delete a branch or tag, and return whether it existed. Other kinds of tasks are kept."""
        query = repository.build_query(name)
        signed = await self.objects.find(query)
        if signed is None or not is_commit(signed.manifest):
            return False
        return await self.objects.delete(
            DeleteRequest(query._replace(digest=signed.manifest.digest))
        )

    async def _handle_preupload(
        self, exchange: Exchange, repository: Repository, revision: str
    ) -> None:
        """Tell the client which files to send inline and which already exist."""
        plan = _decode_json_body(await exchange.read_body(MAX_REQUEST_BYTES), _PreuploadRequest)
        head = await self._resolve_revision(repository, revision)
        _check_writable(repository, head)
        results = []
        for file in plan.files:
            # `datasets.push_to_hub` deletes its Parquet files before committing, so they need LFS.
            is_small = file.size <= MAX_BATCHED_FILE_BYTES and not file.path.endswith(".parquet")
            mode = "regular" if is_small else "lfs"
            result = {"path": file.path, "uploadMode": mode, "shouldIgnore": False}
            if (present := head.commit.files.get(file.path)) is not None:
                result["oid"] = present.etag
            results.append(result)
        await _respond_json(exchange, {"files": results})

    async def _handle_lfs_batch(self, exchange: Exchange) -> None:
        """Return upload URLs for the missing objects (Git LFS batch API)."""
        batch = _decode_json_body(await exchange.read_body(MAX_REQUEST_BYTES), _LfsBatchRequest)
        digests = [f"sha256:{item.oid}" for item in batch.objects]
        found = await map_concurrent(
            digests, self.objects.reuse_member, limit=MAX_CONCURRENT_LOOKUPS
        )
        results: list[dict[str, Any]] = []
        for item, is_stored in zip(batch.objects, found, strict=True):
            result: dict[str, Any] = {"oid": item.oid, "size": item.size}
            if not is_stored:
                link = self._build_upload_url(exchange.request, item.oid)
                result["actions"] = {"upload": {"href": link}}
            results.append(result)
        await _respond_json(exchange, {"transfer": "basic", "objects": results})

    def _build_upload_url(self, request: HttpRequest, oid: str) -> str:
        link = f"{_get_base_url(request)}/lfs/{oid}"
        if self.access.tokens is None:
            return link
        secret = current_token.get().secret
        until = str(int(self.get_cluster_time()) + UPLOAD_URL_LIFETIME_S)
        return f"{link}?until={until}&signature={_sign_upload_url(secret, oid, until)}"

    async def _receive_commit(
        self, exchange: Exchange, repository: Repository, revision: str
    ) -> None:
        if "create_pr" in exchange.request.query or is_commit_id(revision):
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
        queries = [TaskQuery(digest) for digest in changes.lfs_digests.values()]
        found = await map_concurrent(queries, self.objects.find, limit=MAX_CONCURRENT_LOOKUPS)
        for (path, digest), signed in zip(changes.lfs_digests.items(), found, strict=True):
            if signed is None:
                raise UsageError(
                    f"the content of {path!r} has not been uploaded", "retry the upload"
                )
            changes.files[path] = RepoFile(signed.manifest.size, digest)
        # Serialize commits, because all but one of several concurrent ones would have to retry.
        async with self._commit_locks.setdefault(repository.path, trio.Lock()):
            commit_id = await self._commit_to_branch(repository, revision, changes)
        link = f"{_get_base_url(exchange.request)}/{repository.path}/commit/{commit_id}"
        result = {"success": True, "commitOid": commit_id, "commitUrl": link, "hookOutput": ""}
        await _respond_json(exchange, result)

    async def _store_inline_files(self, changes: _CommitChanges) -> None:
        small, changes.inline_files, changes.inline_bytes = changes.inline_files, {}, 0
        results = await map_concurrent(
            list(small.values()), self.objects.put_member, limit=MAX_BATCH_ENTRIES
        )
        for (path, data), result in zip(small.items(), results, strict=True):
            changes.files[path] = RepoFile(len(data), result.digest, blob=compute_git_blob_id(data))

    async def _commit_to_branch(
        self, repository: Repository, branch: str, changes: _CommitChanges
    ) -> str:
        """Add a commit to a branch and return its id, rebasing over concurrent commits.

        Raises:
            PreconditionFailed: The client named a parent that is no longer the branch's head.
        """
        name = repository.build_query(branch)
        while True:
            current = await self.objects.find(name)
            head = await self._resolve_revision(repository, branch)
            _check_writable(repository, head)
            is_tag = current is not None and TAG_MARKER in current.manifest.metadata
            # We do not know whether a revision of the upstream is a tag.
            if is_tag or (current is None and branch != MAIN_BRANCH):
                raise UsageError(
                    f"cannot commit to {branch!r} of {repository.path}: not a branch of this Hub",
                    "create a branch that starts there, and commit to that",
                )
            parent = head.commit
            if current is not None and (head.signed is None or head.signed.hash != current.hash):
                latest = await self.objects.find(name)
                if latest is None or latest.hash != current.hash:
                    continue
                raise NotPermitted(
                    f"cannot commit to {branch!r} of {repository.path}: the name is in use",
                    "use another name, or upload through the node that has published it",
                )
            if changes.parent not in ("", parent.id):
                raise PreconditionFailed(
                    f"the parent commit is no longer the head of {branch}",
                    "download the latest revision and try again",
                )
            is_large = len(parent.files) + len(changes.files) > OFFLOAD_THRESHOLD_FILES
            files = await self._offload(partial(changes.apply, parent.files), is_large=is_large)
            if files == parent.files:
                return parent.id
            # The parent needs a name of its own to outlive this update.
            stored = await self.objects.put_member(await self._encode_revision(head))
            date = format_commit_date(self.get_cluster_time())
            commit = Commit(files, changes.title, date, stored.digest, about=parent.about)
            document = await self._offload(partial(msgspec.json.encode, commit), is_large=is_large)
            with suppress(PreconditionFailed):
                await self._publish_commit(name, document, current)
                return derive_commit_id(compute_sha256_cid(document))

    async def _encode_revision(self, revision: _Revision) -> bytes:
        if revision.signed is None:
            return msgspec.json.encode(revision.commit)
        return await read_document(self.node.services, select_blob(revision.signed))

    async def _create_branch(self, exchange: Exchange, repository: Repository, name: str) -> None:
        body = _decode_json_body(await exchange.read_body() or b"{}", _CreateBranchRequest)
        await self._create_named_revision(exchange, repository, name, body.starting_point, ())

    async def _create_tag(self, exchange: Exchange, repository: Repository, revision: str) -> None:
        name = _decode_json_body(await exchange.read_body(), _CreateTagRequest).tag
        await self._create_named_revision(exchange, repository, name, revision, (TAG_MARKER,))

    async def _create_named_revision(
        self, exchange: Exchange, repository: Repository, name: str, start: str, metadata: Metadata
    ) -> None:
        """Create a branch or tag at the revision `start`."""
        if is_commit_id(name):
            raise UsageError(
                "a branch or tag name must not look like a commit ID", "use another name"
            )
        await self._mirror.check_upload_allowed(repository)
        revision = await self._resolve_revision(repository, start)
        _check_writable(repository, revision)
        document = await self._encode_revision(revision)
        try:
            await self._publish_commit(repository.build_query(name), document, metadata=metadata)
        except PreconditionFailed as error:
            raise Conflict(f"revision {name!r} already exists", "use another name") from error
        await exchange.respond(200, b"", [])

    async def _publish_commit(
        self,
        name: TaskQuery,
        document: bytes,
        current: SignedManifest | None = None,
        *,
        metadata: Metadata = (),
    ) -> None:
        """Point a branch or tag at a commit, or raise `PreconditionFailed` if it is not `current`.

        `current` must be the commit's parent, or None if the name is unused.
        """
        if len(document) > MAX_INDEX_BYTES:
            raise _make_commit_too_large_error()
        metadata = (("content-type", COMMIT_MEDIA_TYPE), *metadata)
        services = self.node.services
        size = await renew_members(services, document, replaces_parent=current is not None)
        request = ImportRequest(None, name.cid, name.tag, metadata=metadata, indexed_size=size)
        await self.objects.put(expect_manifest(request, current), document)


def _check_writable(repository: Repository, revision: _Revision) -> None:
    if revision.directory is not None:
        raise NotPermitted(
            f"cannot modify {repository.path}: it is an imported directory",
            "use 'gossipcache import --replace' or 'gossipcache delete', or another name",
        )
    if revision.commit.is_restricted:
        raise NotPermitted(
            f"cannot modify {repository.path}: it is gated or private", "use another name"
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
    body = {"id": repository.id, "tags": [], "downloads": 0, "likes": 0}
    body |= {"private": False, "gated": False, **commit.about, "disabled": False}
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


def _sign_upload_url(secret: str, oid: str, until: str) -> str:
    return hmac.new(secret.encode(), f"PUT {oid} {until}".encode(), "sha256").hexdigest()


# Paths and bodies


def _parse_repo_path(request: HttpRequest) -> tuple[Repository, str, Sequence[str]]:
    """Split a URL path into the repository, the action and the remaining segments."""
    kind, parts = "models", request.path
    if parts[0] == "api":
        kind, parts = (parts[1], parts[2:]) if len(parts) > 1 else ("", ())
    elif parts[0] in _REPO_KINDS:
        kind, parts = parts[0], parts[1:]
    is_action = [_REPO_ACTION_PATTERN.fullmatch(part) is not None for part in parts[1:3]]
    if len(parts) == 1 or is_action in ([True], [True, False]):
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


def _make_entry_not_found_error(
    repository: Repository, commit: Commit, path: str
) -> GossipcacheError:
    return HubNotFound(
        "EntryNotFound", f"no such file in {repository.path}: {path!r}", "check the path", commit.id
    )
