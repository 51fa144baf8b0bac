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
    NotPermitted,
    PreconditionFailed,
    TaskNotFound,
    UsageError,
)
from gossipcache.gateway.auth import Right
from gossipcache.gateway.frontend import PATHS_HINT, Dialect, Shared, challenge
from gossipcache.gateway.huggingface.commits import (
    COMMIT_TYPE,
    MAIN,
    USER,
    Commit,
    File,
    NotInHub,
    Repository,
    check_path,
    git_id_of,
    read_commit,
    write_commit,
)
from gossipcache.gateway.huggingface.mirror import Mirror, Revision
from gossipcache.gateway.huggingface.single_flight import CLAIM
from gossipcache.gateway.huggingface.upstream import Origin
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

JSON = ("content-type", "application/json; charset=utf-8")
MAX_LINE_BYTES = 2 * MAX_BATCHED_FILE_BYTES
"""A line of a commit request can hold one small file in base64."""
BATCH_BYTES = 16 * 2**20
MAX_ERROR_BYTES = 1000
MAX_REQUEST_BYTES = 8 * 2**20
MAX_FILES = 100_000
"""Applies separately to the files and to the directories of a commit."""
MAX_COMMIT_BYTES = 32 * 2**20
MANY_FILES = 500
"""Commits with more files are processed in a worker thread."""
PAGE = 5000
MAX_HISTORY = 100
KEPT_COMMITS = 16
KEPT_FILES = 200_000
UPLOAD_LINK_S = 24 * 3600
_KINDS = ("models", "datasets", "spaces")
_VERB = re.compile(
    "branch|commits?|info|paths-info|preupload|refs|resolve|revision|tag|tree|xet-write-token"
)
"""The path segments that can follow a repository id."""
_NOT_OWNERS = frozenset(("api", "cache", "datasets", "lfs", "s3", "spaces", "v2"))
"""Path prefixes that would be ambiguous as the owner of a model."""
_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,95}")
_COMMIT_ID = re.compile(r"[0-9a-f]{40}")
_SHA256 = re.compile(r"[0-9a-f]{64}")

T = TypeVar("T")
RefKind = Literal["heads", "tags"]


class _Saved(NamedTuple):
    id: str
    content: Content


class Hub(Dialect):
    """The fallback front end, because Hub clients require an endpoint without a path prefix."""

    def __init__(self, shared: Shared) -> None:
        super().__init__(shared)
        self._commits: dict[str, Commit] = {}
        """LRU cache of decoded commits, by digest."""
        address = shared.node.services.config.gateway.hub_origin
        self._mirror = Mirror(shared, None if address is None else Origin(address))
        self._long_work = trio.Lock()
        self._committing: WeakValueDictionary[str, trio.Lock] = WeakValueDictionary()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the mirror's upstream requests."""
        await self._mirror.run(task_status=task_status)

    def needed_right(self, request: HttpRequest) -> Right:
        """Treat `paths-info` as a read although it is a POST."""
        with suppress(TaskNotFound):  # The path may not name a repository.
            if request.method == "POST" and _read_path(request)[1] == "paths-info":
                return "read"
        return super().needed_right(request)

    def given_right(self, request: HttpRequest) -> Right | None:
        """Also accept signed upload URLs, because clients send no token with LFS uploads."""
        is_upload = request.method == "PUT" and request.path[0] == "lfs" and len(request.path) == 2
        if not is_upload or self.access.tokens is None:
            return super().given_right(request)
        until, signature = request.query.get("until", ""), request.query.get("signature", "")
        if (parse_uint(until) or 0) < self.now():
            return None
        rights = [
            right
            for right, token in self.access.tokens
            if hmac.compare_digest(
                _signature(token, request.path[-1], until).encode(), signature.encode()
            )
        ]
        return rights[0] if rights else None

    async def answer(self, exchange: Exchange) -> None:
        request = exchange.request
        match request.method, *request.path:
            case "GET", "api", "whoami-v2":
                await _reply(exchange, {"type": "user", "name": USER, "orgs": []})
            case "POST", "api", "validate-yaml":
                await _reply(exchange, {"errors": [], "warnings": []})
            case "POST", "api", "repos", "create":
                await self._create(exchange)
            case "DELETE", "api", "repos", "delete":
                await self._delete(exchange)
            case "PUT", "lfs", oid if _SHA256.fullmatch(oid):
                await self.contents.receive(exchange, f"sha256:{oid}")
                await exchange.respond(200, b"", [])
            case _:
                await self._answer_about(exchange, *_read_path(request))

    async def _answer_about(
        self, exchange: Exchange, repository: Repository, verb: str, rest: Sequence[str]
    ) -> None:
        """Dispatch a request for one repository; `rest` holds the segments after the action."""
        revision, path = rest[0] if rest else MAIN, "/".join(rest[1:])
        match exchange.request.method, verb:
            case "GET" | "HEAD", "resolve":
                await self._send_file(exchange, repository, revision, path)
            case "GET", "revision":
                commit = await self._commit(repository, revision)
                with_sizes = _is_true(exchange.request.query.get("blobs"))
                about = partial(_about, repository, commit, with_sizes=with_sizes)
                await self._reply_aside(exchange, commit, about)
            case "GET", "tree":
                await self._send_tree(exchange, repository, revision, path)
            case "POST", "paths-info":
                await self._send_entries(exchange, repository, revision)
            case "GET", "refs":
                await self._send_branches(exchange, repository)
            case "GET", "commits":
                await self._send_history(exchange, repository, revision)
            case "POST", "preupload":
                await self._plan_upload(exchange, repository, revision)
            case "POST", "info":
                await self._plan_lfs(exchange)
            case "POST", "commit":
                await self._receive_commit(exchange, repository, revision)
            case "POST", "branch":
                await self._branch(exchange, repository, revision)
            case "POST", "tag":
                await self._tag(exchange, repository, revision)
            case "DELETE", "branch" | "tag":
                if revision == MAIN or not await self.names.delete(repository.cid, revision):
                    raise _no_revision(repository, revision)
                await exchange.respond(200, b"", [])
            case "GET", "xet-write-token":
                # The client's error shows only the URL, so we put the instructions there.
                link = "/set-HF_HUB_DISABLE_XET=1-to-upload-files-of-this-size"
                await exchange.respond(307, b"", [("location", link)])
            case method, _:
                raise TaskNotFound(
                    f"no such endpoint: {method} {exchange.request.target}", PATHS_HINT
                )

    async def fail(self, exchange: Exchange, error: GossipcacheError) -> None:
        """Send an error, with the headers by which Hub clients classify it."""
        text = str(error)
        line = text.encode("ascii", "replace").decode().replace("\n", " ")[:MAX_ERROR_BYTES]
        headers = [JSON, ("x-error-message", line), *challenge(error)]
        if isinstance(error, NotInHub):
            headers.append(("x-error-code", error.missing))
        await exchange.respond(
            status_for_error(error), msgspec.json.encode({"error": text}), headers
        )

    # Reading

    async def _commit(self, repository: Repository, revision: str) -> Commit:
        """Return the commit that a revision points to, or raise `HubNotFound`."""
        return await self._read_commit((await self._find(repository, revision)).value)

    async def _find(self, repository: Repository, revision: str) -> Revision:
        """Resolve a revision, or raise `HubNotFound`."""
        if (found := await self._mirror.resolve(repository, revision)) is not None:
            return found
        if revision != MAIN and await self.names.find(repository.cid, MAIN) is not None:
            raise _no_revision(repository, revision)
        raise NotInHub("RepoNotFound", f"no such repository: {repository.path}", "upload it first")

    async def _read_commit(self, value: Value) -> Commit:
        commit = self._commits.pop(value.digest, None)
        if commit is None:
            content = value.contents[0]
            if content.size > MAX_COMMIT_BYTES:
                raise _too_many()
            data = await self.contents.read(content)
            commit = await self._aside(
                partial(_verify_commit, data, value.digest),
                is_long=len(data) > MAX_BATCHED_FILE_BYTES,
            )
        self._commits[value.digest] = commit
        while len(self._commits) > KEPT_COMMITS or (
            len(self._commits) > 1
            and sum(len(one.files) for one in self._commits.values()) > KEPT_FILES
        ):
            del self._commits[next(iter(self._commits))]
        return commit

    async def _aside(self, work: Callable[[], T], *, is_long: bool) -> T:
        """Run `work`, in a worker thread if it is long, so that the event loop stays responsive.

        Long jobs run one at a time, because they compete with the event loop for the GIL.
        """
        if not is_long:
            return work()
        async with self._long_work:
            return await self.node.services.env.workers.run(work)

    async def _reply_aside(
        self, exchange: Exchange, commit: Commit, tell: Callable[[], object]
    ) -> None:
        """Respond with JSON that is built, possibly in a worker thread, from a commit."""
        told = await self._aside(
            lambda: msgspec.json.encode(tell()), is_long=len(commit.files) > MANY_FILES
        )
        await exchange.respond(200, told, [JSON])

    async def _send_file(
        self, exchange: Exchange, repository: Repository, revision: str, path: str
    ) -> None:
        commit = await self._commit(repository, revision)
        file = commit.files.get(path)
        if file is None:
            raise _no_entry(repository, path)
        etag = f'"{file.etag}"'
        headers = [
            ("x-repo-commit", commit.id),
            ("x-linked-size", str(file.size)),
            ("x-linked-etag", etag),
            ("content-type", OCTETS),
        ]
        if exchange.request.method == "GET" and self._mirror.must_verify(file):
            await self._mirror.send_file(exchange, repository, path, file, headers)
        else:
            await self.contents.send(exchange, [Content(file.digest, file.size)], etag, headers)

    async def _send_tree(
        self, exchange: Exchange, repository: Repository, revision: str, folder: str
    ) -> None:
        """Send one page of a directory listing."""
        request = exchange.request
        commit = await self._commit(repository, revision)
        start = request.query.get("cursor", "")
        is_recursive = _is_true(request.query.get("recursive"))

        def look() -> tuple[dict[str, File | None], list[str]]:
            found = _folder(commit.files, folder, recursive=is_recursive)
            return found, sorted(path for path in found if path > start)

        found, paths = await self._aside(look, is_long=len(commit.files) > MANY_FILES)
        if folder and not found:
            raise _no_entry(repository, folder)
        headers = []
        if len(paths) > PAGE:
            paths = paths[:PAGE]
            others = [(name, text) for name, text in request.query_items if name != "cursor"]
            query = "&".join(f"{quote(n)}={quote(t)}" for n, t in [*others, ("cursor", paths[-1])])
            link = f"{_endpoint(request)}{request.target.partition('?')[0]}?{query}"
            headers.append(("link", f'<{link}>; rel="next"'))
        expand = _is_true(request.query.get("expand"))
        entries = [_entry(commit, path, found[path], expand=expand) for path in paths]
        await _reply(exchange, entries, headers)

    async def _send_entries(
        self, exchange: Exchange, repository: Repository, revision: str
    ) -> None:
        """Send the entries for the requested paths, omitting those that do not exist."""
        data = await exchange.read_body(MAX_REQUEST_BYTES)
        if exchange.request.headers.get("content-type", "").startswith("application/json"):
            wanted = _decode(data, _Wanted)
        else:
            try:
                form = parse_qsl(data.decode("utf-8", "replace"), max_num_fields=MAX_FILES)
            except ValueError as error:
                raise _too_many() from error
            paths = [text for name, text in form if name == "paths"]
            wanted = _Wanted(paths, _is_true(dict(form).get("expand")))
        commit = await self._commit(repository, revision)

        def tell() -> list[dict[str, Any]]:
            found = _folder(commit.files, "", recursive=True)
            return [
                _entry(commit, path, found[path], expand=wanted.expand)
                for path in dict.fromkeys(wanted.paths)
                if path in found
            ]

        await self._reply_aside(exchange, commit, tell)

    async def _send_branches(self, exchange: Exchange, repository: Repository) -> None:
        revisions = {MAIN: (await self._find(repository, MAIN)).value.metadata}
        async for name in self._revisions(repository):
            if name != MAIN and not _COMMIT_ID.fullmatch(name):
                revision = await self._mirror.find_stored(repository, name)
                if revision is not None:
                    revisions[name] = revision.value.metadata
        found: dict[str, list[dict[str, str]]] = {"heads": [], "tags": []}
        for name, metadata in sorted(revisions.items()):
            kind, commit = metadata.get("kind", ""), metadata.get("commit")
            if kind in found:
                ref = f"refs/{kind}/{name}"
                found[kind].append({"name": name, "ref": ref, "targetCommit": commit or ""})
        await _reply(exchange, {"branches": found["heads"], "tags": found["tags"], "converts": []})

    async def _revisions(self, repository: Repository) -> AsyncGenerator[str, None]:
        async with aclosing(self.names.entries(repository.cid)) as entries:
            async for entry in entries:
                if entry.cid != repository.cid:
                    return
                if entry.value is not None and entry.value.type != CLAIM:
                    yield entry.tag  # noqa: ASYNC119 (no cancel scope)

    async def _send_history(
        self, exchange: Exchange, repository: Repository, revision: str
    ) -> None:
        commit = await self._commit(repository, revision)
        history = [_about_commit(commit)]
        while commit.parent and len(history) < MAX_HISTORY:
            commit = await self._commit(repository, commit.parent)
            history.append(_about_commit(commit))
        await _reply(exchange, history)

    # Writing

    async def _create(self, exchange: Exchange) -> None:
        repository = _decode(await exchange.read_body(), _Naming).repository
        await self._mirror.check_upload(repository)
        link = {"url": f"{_endpoint(exchange.request)}/{repository.path}"}
        if await self.names.find(repository.cid, MAIN) is None:
            first = await self._save(repository, Commit({}, "initial commit", self._date()))
            with suppress(PreconditionFailed):  # Another client created it concurrently.
                await self._point(repository, MAIN, first, instead_of="none")
                await _reply(exchange, link)
                return
        # Clients that pass exist_ok=True read the URL from this response.
        told = {"error": f"{repository.path} already exists"} | link
        await exchange.respond(409, msgspec.json.encode(told), [JSON])

    async def _delete(self, exchange: Exchange) -> None:
        """Delete a repository's refs, but not its blobs, which other repositories may share."""
        repository = _decode(await exchange.read_body(), _Naming).repository
        await self._commit(repository, MAIN)
        # Delete `main` last, so that the deletion can be retried after a failure.
        names = [name async for name in self._revisions(repository)]
        for name in sorted(names, key=MAIN.__eq__):
            await self.names.delete(repository.cid, name)
        await exchange.respond(200, b"", [])

    async def _plan_upload(self, exchange: Exchange, repository: Repository, revision: str) -> None:
        """Tell the client which files to send inline and which already exist."""
        plan = _decode(await exchange.read_body(MAX_REQUEST_BYTES), _Plan)
        commit = await self._commit(repository, revision)
        answers = []
        for file in plan.files:
            # `push_to_hub` of datasets deletes its Parquet files before the commit.
            is_small = file.size <= MAX_BATCHED_FILE_BYTES and not file.path.endswith(".parquet")
            mode = "regular" if is_small else "lfs"
            answer = {"path": file.path, "uploadMode": mode, "shouldIgnore": False}
            if (present := commit.files.get(file.path)) is not None:
                answer["oid"] = present.etag
            answers.append(answer)
        await _reply(exchange, {"files": answers})

    async def _plan_lfs(self, exchange: Exchange) -> None:
        """Return upload URLs for the missing objects (Git LFS batch API)."""
        batch = _decode(await exchange.read_body(MAX_REQUEST_BYTES), _LfsBatch)
        found = await self.contents.find_all(f"sha256:{one.oid}" for one in batch.objects)
        answers: list[dict[str, Any]] = []
        for one in batch.objects:
            answer: dict[str, Any] = {"oid": one.oid, "size": one.size}
            if f"sha256:{one.oid}" not in found:
                link = self._upload_link(exchange.request, one.oid)
                answer["actions"] = {"upload": {"href": link}}
            answers.append(answer)
        await _reply(exchange, {"transfer": "basic", "objects": answers})

    def _upload_link(self, request: HttpRequest, oid: str) -> str:
        link = f"{_endpoint(request)}/lfs/{oid}"
        if self.access.tokens is None:
            return link
        token = request.headers.get("authorization", "").partition(" ")[2].strip()
        until = str(int(self.now()) + UPLOAD_LINK_S)
        return f"{link}?until={until}&signature={_signature(token, oid, until)}"

    async def _receive_commit(
        self, exchange: Exchange, repository: Repository, revision: str
    ) -> None:
        if "create_pr" in exchange.request.query or _COMMIT_ID.fullmatch(revision):
            raise UsageError("cannot commit: the target must be a branch", "use a branch like main")
        await self._mirror.check_upload(repository)
        changes = _Changes()
        async with aclosing(exchange.iter_body()) as body, aclosing(_lines(body)) as lines:
            async for line in lines:
                changes.note(_decode(line, _Line))
                if not changes.count % MANY_FILES:
                    await trio.lowlevel.checkpoint()
                if changes.small_bytes > BATCH_BYTES or len(changes.small) >= MAX_BATCH_ENTRIES:
                    await self._store_small(changes)
        await self._store_small(changes)
        found = await self.contents.find_all(changes.large.values())
        for path, digest in changes.large.items():
            if digest not in found:
                raise UsageError(
                    f"cannot commit {path!r}: its content is missing", "upload it again"
                )
            changes.files[path] = File(found[digest].size, digest)
        # Serialize commits, because all but one of several concurrent ones would have to retry.
        async with self._committing.setdefault(repository.cid, trio.Lock()):
            commit_id = await self._add_commit(repository, revision, changes)
        link = f"{_endpoint(exchange.request)}/{repository.path}/commit/{commit_id}"
        told = {"success": True, "commitOid": commit_id, "commitUrl": link, "hookOutput": ""}
        await _reply(exchange, told)

    async def _store_small(self, changes: _Changes) -> None:
        small, changes.small, changes.small_bytes = changes.small, {}, 0
        contents = await self.contents.put_batch(list(small.values()))
        for (path, data), content in zip(small.items(), contents, strict=True):
            changes.files[path] = File(content.size, content.digest, git_id_of(data))

    async def _add_commit(self, repository: Repository, branch: str, changes: _Changes) -> str:
        """Add a commit to a branch and return its id, rebasing over concurrent commits.

        Raises:
            PreconditionFailed: The client named a parent that is no longer the branch's head.
        """
        while True:
            standing = await self._find(repository, branch)
            if standing.version is None:
                raise NotPermitted(
                    f"cannot commit to {repository.path}: another node has published {branch!r}",
                    "use another name, or upload through the gateway of that node",
                )
            parent = await self._read_commit(standing.value)
            if changes.parent not in ("", parent.id):
                raise PreconditionFailed(f"{branch} has a newer commit", "download it first")
            is_long = len(parent.files) + len(changes.files) > MANY_FILES
            files = await self._aside(partial(changes.applied, parent.files), is_long=is_long)
            if files == parent.files:
                return parent.id
            commit = Commit(files, changes.title, self._date(), parent.id, about=parent.about)
            saved = await self._save(repository, commit)
            try:
                await self._point(repository, branch, saved, instead_of=standing.version)
            except PreconditionFailed:
                continue
            return saved.id

    async def _branch(self, exchange: Exchange, repository: Repository, name: str) -> None:
        start = _decode(await exchange.read_body() or b"{}", _Start).starting_point
        await self._add_revision(exchange, repository, name, start, "heads")

    async def _tag(self, exchange: Exchange, repository: Repository, revision: str) -> None:
        name = _decode(await exchange.read_body(), _Tag).tag
        await self._add_revision(exchange, repository, name, revision, "tags")

    async def _add_revision(
        self, exchange: Exchange, repository: Repository, name: str, start: str, kind: RefKind
    ) -> None:
        """Create a branch or tag at the revision `start`."""
        if _COMMIT_ID.fullmatch(name):
            raise UsageError("invalid revision name: it looks like a commit id", "use another name")
        await self._mirror.check_upload(repository)
        value = (await self._find(repository, start)).value
        saved = _Saved(value.metadata["commit"], value.contents[0])
        try:
            await self._point(repository, name, saved, kind, instead_of="none")
        except PreconditionFailed as error:
            raise Conflict(f"revision {name!r} already exists", "use another name") from error
        await exchange.respond(200, b"", [])

    async def _save(self, repository: Repository, commit: Commit) -> _Saved:
        """Store a commit and create the ref for its id."""
        is_long = len(commit.files) > MANY_FILES
        commit_id, data = await self._aside(partial(write_commit, commit), is_long=is_long)
        if len(data) > MAX_COMMIT_BYTES:
            raise _too_many()
        needer = derive_task_id(f"sha256:{hashlib.sha256(data).hexdigest()}", "")
        await self.room.note_need(
            [file.digest for file in commit.files.values() if not file.source], needer
        )
        saved = _Saved(commit_id, await self.contents.put_bytes(data))
        await self._point(repository, commit_id, saved)
        return saved

    def _date(self) -> str:
        now = datetime.fromtimestamp(self.now(), UTC)
        return now.strftime("%Y-%m-%dT%H:%M:%S.%f")[:-3] + "Z"

    async def _point(
        self,
        repository: Repository,
        revision: str,
        saved: _Saved,
        kind: RefKind = "heads",
        *,
        instead_of: str | None = None,
    ) -> None:
        """Point a revision at a commit; see `Names.put`."""
        metadata = {"commit": saved.id, "kind": kind}
        await self.store(
            repository.cid,
            saved.content,
            revision,
            kind=COMMIT_TYPE,
            metadata=metadata,
            instead_of=instead_of,
        )


# Request bodies


class _Wanted(msgspec.Struct):
    paths: list[str]
    expand: bool = False


class _Naming(msgspec.Struct):
    name: str
    organization: str | None = None
    type: Literal["model", "dataset", "space"] | None = None

    @property
    def repository(self) -> Repository:
        parts = [self.organization or USER, *self.name.split("/")][-2:]
        kind = f"{self.type or 'model'}s"
        is_free = kind != "models" or parts[0] not in _NOT_OWNERS
        if not all(map(_NAME.fullmatch, parts)) or not is_free:
            raise UsageError(f"invalid repository name: {'/'.join(parts)!r}", "use another name")
        return Repository(kind, "/".join(parts))


class _PlannedFile(msgspec.Struct):
    path: str
    size: int


class _Plan(msgspec.Struct):
    files: list[_PlannedFile]


class _LfsObject(msgspec.Struct):
    oid: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{64}$")]
    size: int


class _LfsBatch(msgspec.Struct):
    objects: list[_LfsObject]


class _Start(msgspec.Struct, rename="camel"):
    starting_point: str = MAIN


class _Tag(msgspec.Struct):
    tag: str


class _Fields(msgspec.Struct, rename="camel"):
    """The union of the fields of all kinds of commit line."""

    path: str = ""
    content: bytes = b""
    oid: str = ""
    summary: str = ""
    parent_commit: str = ""


class _Line(msgspec.Struct):
    key: Literal["header", "file", "lfsFile", "deletedFile", "deletedFolder"]
    value: _Fields


class _Changes:
    """The changes that a commit request describes."""

    def __init__(self) -> None:
        self.title = ""
        self.parent = ""
        """The required parent commit, or "" for any."""
        self.files: dict[str, File] = {}
        self.large: dict[str, str] = {}
        """Digests of the files uploaded through Git LFS, by path."""
        self.small: dict[str, bytes] = {}
        """Inline files that have not been stored yet, by path."""
        self.small_bytes = 0
        self._deleted: set[str] = set()
        self._deleted_folders: set[str] = set()
        self.count = 0
        """Number of files and directories that the request has named."""

    def note(self, line: _Line) -> None:
        """Record one line of the request; raise `UsageError` if it is invalid."""
        value = line.value
        if line.key == "header":
            self.title, self.parent = value.summary, value.parent_commit
            return
        path = value.path.removesuffix("/")
        check_path(path)
        match line.key:
            case "file":
                self.small[path] = value.content
                self.small_bytes += len(value.content)
            case "lfsFile":
                self.large[path] = f"sha256:{value.oid}"
            case "deletedFile":
                self._deleted.add(path)
            case "deletedFolder":
                self._deleted_folders.add(path)
        self.count += 1
        if self.count > MAX_FILES:
            raise _too_many()

    def applied(self, files: Mapping[str, File]) -> dict[str, File]:
        """Return `files` with the changes applied; raise `UsageError` if the result is invalid."""
        kept = {
            path: file
            for path, file in files.items()
            if path not in self._deleted and self._deleted_folders.isdisjoint(_folders_of(path))
        }
        after = dict(sorted((kept | self.files).items()))
        folders: set[str] = set()
        for path in after:
            folders.update(_folders_of(path))
            if max(len(after), len(folders)) > MAX_FILES:
                raise _too_many()
        if both := folders & after.keys():
            raise UsageError(
                f"cannot commit {min(both)!r}: it would be both a file and a directory",
                "delete it first",
            )
        return after


# Response bodies


def _about(repository: Repository, commit: Commit, *, with_sizes: bool) -> dict[str, Any]:
    """Build the repository info for a commit."""
    files: list[dict[str, Any]] = []
    for path, file in commit.files.items():
        files.append({"rfilename": path})
        if with_sizes:
            files[-1] |= {"size": file.size, "blobId": file.git_id}
            if not file.blob:
                files[-1]["lfs"] = {"sha256": file.etag, **file.pointer}
    told = {"id": repository.id, "tags": [], "downloads": 0, "likes": 0, **commit.about}
    told |= {"private": False, "gated": False, "disabled": False}
    return told | {"sha": commit.id, "lastModified": commit.date, "siblings": files}


def _entry(commit: Commit, path: str, file: File | None, *, expand: bool) -> dict[str, Any]:
    """Build a tree entry for a file, or for a directory if `file` is None."""
    entry: dict[str, Any] = {"type": "directory", "path": path, "size": 0, "oid": commit.id}
    if file is not None:
        entry |= {"type": "file", "size": file.size, "oid": file.git_id}
        if not file.blob:
            entry["lfs"] = {"oid": file.etag, **file.pointer}
    if expand:
        entry["lastCommit"] = _about_commit(commit)
    return entry


def _about_commit(commit: Commit) -> dict[str, Any]:
    told = {"id": commit.id, "title": commit.title, "message": "", "date": commit.date}
    return told | {"authors": []}


def _folder(files: Mapping[str, File], folder: str, *, recursive: bool) -> dict[str, File | None]:
    """Return the entries of a directory by path, with None for subdirectories."""
    start = f"{folder}/" if folder else ""
    found: dict[str, File | None] = {}
    for path, file in files.items():
        if not path.startswith(start):
            continue
        inner = [parent for parent in _folders_of(path) if len(parent) > len(folder)]
        if recursive or not inner:
            found[path] = file
        for parent in inner if recursive else inner[:1]:
            found[parent] = None
    return found


def _folders_of(path: str) -> Iterator[str]:
    """Yield the parent directories of a path, outermost first."""
    parts = path.split("/")[:-1]
    return accumulate(parts, "{}/{}".format)


def _verify_commit(data: bytes, digest: str) -> Commit:
    """Decode a commit. Raise `IntegrityError` unless `data` has this digest."""
    # Under a peer's false manifest, `data` may be only a range, and ranges are not verified.
    if (found := f"sha256:{hashlib.sha256(data).hexdigest()}") != digest:
        raise IntegrityError(f"digest mismatch for a commit: expected {digest}, found {found}")
    return read_commit(data)


def _signature(token: str, oid: str, until: str) -> str:
    return hmac.new(token.encode(), f"PUT {oid} {until}".encode(), "sha256").hexdigest()


# Paths and bodies


def _read_path(request: HttpRequest) -> tuple[Repository, str, Sequence[str]]:
    """Split a URL path into the repository, the action and the remaining segments."""
    kind, parts = "models", request.path
    if parts[0] == "api":
        kind, parts = (parts[1], parts[2:]) if len(parts) > 1 else ("", ())
    elif parts[0] in _KINDS:
        kind, parts = parts[0], parts[1:]
    is_verb = [_VERB.fullmatch(part) is not None for part in parts[1:3]]
    if len(parts) == 1 or is_verb in ([True], [True, False]):
        parts = (USER, *parts)
    owner, name, verb, *rest = *parts, *("", "", "revision")[len(parts) :]
    name = name.removesuffix(".git")
    if kind not in _KINDS or not _NAME.fullmatch(owner) or not _NAME.fullmatch(name):
        raise TaskNotFound(f"no such path: /{'/'.join(request.path)}", PATHS_HINT)
    return Repository(kind, f"{owner}/{name}"), verb, rest


async def _lines(body: AsyncIterator[Buffer]) -> AsyncGenerator[bytes, None]:
    """Yield the lines of a body; raise `UsageError` if one is too long."""
    rest = bytearray()
    async for part in body:
        searched = len(rest)
        rest += part
        while (end := rest.find(b"\n", searched)) >= 0:
            yield bytes(rest[:end])
            del rest[: end + 1]
            searched = 0
        if len(rest) > MAX_LINE_BYTES:
            raise UsageError("invalid commit: a line is too long", "send large files with Git LFS")
    if rest:
        yield bytes(rest)


def _decode(data: bytes, kind: type[T]) -> T:
    """Decode a JSON request body, or raise `UsageError`."""
    try:
        return decode_json(data, kind)
    except msgspec.DecodeError as error:
        raise UsageError(f"invalid request body: {error}", "upgrade the client") from error


async def _reply(exchange: Exchange, told: object, headers: Headers = ()) -> None:
    await exchange.respond(200, msgspec.json.encode(told), [JSON, *headers])


def _endpoint(request: HttpRequest) -> str:
    """Return the gateway's URL as the client sees it, possibly through a TLS proxy."""
    scheme = request.headers.get("x-forwarded-proto", request.scheme)
    return f"{scheme}://{request.headers.get('host', '')}"


def _is_true(text: str | None) -> bool:
    return (text or "").lower() in ("true", "1")


def _too_many() -> GossipcacheError:
    return UsageError(
        f"invalid commit: more than {MAX_FILES} files or directories", "use several repositories"
    )


def _no_revision(repository: Repository, revision: str) -> GossipcacheError:
    return NotInHub("RevisionNotFound", f"{repository.path} has no revision {revision!r}")


def _no_entry(repository: Repository, path: str) -> GossipcacheError:
    return NotInHub("EntryNotFound", f"no such file in {repository.path}: {path!r}", "upload it")
