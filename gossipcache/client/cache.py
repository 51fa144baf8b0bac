"""The synchronous library API."""

from __future__ import annotations

import io
import math
import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from copy import copy
from functools import partial
from pathlib import Path, PurePath, PurePosixPath
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec

from gossipcache.client.api import ControlClient, request_fields, task_path, task_query_fields
from gossipcache.client.api import RawProgressCallback as OnEvent
from gossipcache.client.arguments import (
    AnyContent,
    AnyPath,
    BatchResult,
    Exportable,
    Importable,
    build_export_request,
    find_checkout_root,
    iter_content_chunks,
    split_into_batches,
    to_absolute_path,
    to_export_requests,
    to_import_requests,
)
from gossipcache.client.autostart import find_node
from gossipcache.client.batches import export_files, import_files
from gossipcache.client.checkout_cache import CheckoutCache, look_up_tasks
from gossipcache.client.exports import export
from gossipcache.client.file import OFFSET_PAST_END, ContentInfo, TaskFile, read_range
from gossipcache.client.http import ConnectionPool
from gossipcache.errors import Conflict, TaskNotFound, UsageError
from gossipcache.home.directory import resolve_home
from gossipcache.model.results import (
    ClusterTasks,
    DeleteResult,
    DirectoryFile,
    ExportResult,
    FollowedTask,
    HistoryResult,
    ImportResult,
    LocalTask,
    MemberInfo,
    Progress,
    PushResult,
    StatResult,
    TaskVersion,
)
from gossipcache.requests import ImportRequest, TaskQuery

if TYPE_CHECKING:
    from typing import Self

READ_BUFFER_BYTES = 128 * 1024
READ_RETRIES = 20
GET_RETRY_DELAY_S = 0.05
REPLACE_PROPAGATION_TIMEOUT_S = 5.0
"""So long after a task got other content, a node may still tell the old digest."""
R = TypeVar("R")
ProgressCallback = Callable[[Progress], None]


class Cache:
    """Imports files and folders into the cache of a cluster, and gets them on any machine.

        cache = Cache()
        cache.import_file("model.pt", "model", "v1")   # on one machine
        weights = torch.load(cache.get("model", "v1"))  # on any other

    A file or folder in the cache is a *task*. These arguments mean the same in all methods:

    cid        The name of the task, as "model" or "team/data.parquet".
    tag        A second part of the name, as for a version. Without it, the tag is empty.
    digest     Accept only this content: "sha256:…", "blake3:…" or "tree:…", as `stat` shows it.
    publisher  Accept only what this node has published. This is a node id in hex.
    timeout_s  Raise `TimedOut` after so many seconds. None: wait for as long as it takes.
    progress   A function that is called with a `Progress` from time to time; try `print`.

    All errors are in `gossipcache.errors`. A cache can be used by several threads, pickled, and
    used after a fork. In async programs use `AsyncCache`.
    """

    def __init__(self, home: AnyPath | None = None, *, start: bool = True) -> None:
        """Nothing is opened or started before the first call.

        home   The folder of the node. Without it: `GOSSIPCACHE_HOME`, the node of this user, or the
               node of this machine.
        start  Whether to start a node in the background if none runs, and if the home belongs to
               no cluster. With False, calls raise `NodeUnreachable` instead.
        """
        self._home = resolve_home(None if home is None else os.fspath(home))
        self._checkout_root = find_checkout_root(self._home)
        self._start = start
        self._use_pool(ConnectionPool(self._home))

    def close(self) -> None:
        """Closes the connections to the node that are kept for later calls. A later call opens a
        new one, so nobody has to call this."""
        self._client.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exc_info: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"Cache({str(self._home.path)!r})"

    def __getstate__(self) -> dict[str, Any]:
        unpicklable = ("_client", "_pool")
        return {name: value for name, value in vars(self).items() if name not in unpicklable}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        if self._home.is_default:  # We may be on another host, which has its own default home.
            self._home = resolve_home(None)
            self._checkout_root = find_checkout_root(self._home)
        self._use_pool(ConnectionPool(self._home))

    def import_file(
        self,
        path: AnyPath,
        cid: str | None = None,
        tag: str = "",
        *,
        ttl_s: float | None = None,
        copies: int = 1,
        no_wait: bool = False,
        pin: bool = False,
        link: bool = False,
        follow_links: bool = False,
        replace: bool = False,
        if_digest: str | None = None,
        timeout_s: float | None = None,
        progress: ProgressCallback | None = None,
    ) -> ImportResult:
        """Puts a file or folder into the cache. Any node of the cluster can get it on return.

        path          The file or folder.
        cid           Its name. Without one, the name is made of its content; see the result.
        ttl_s         Delete the task after so many seconds.
        copies        How many nodes should have all of it. With 2, any machine may die. The import
                      waits for these copies. If other nodes cannot take them now, `warnings` of the
                      result says why, and `copies` how many there are.
        no_wait       Whether to return without waiting for the additional copies.
        pin           Whether this node keeps its copy also if it needs room. See `pin`.
        link          Whether the node may share the disk space of the file, by a link to it. The
                      file must not change later.
        follow_links  Whether links in a folder are replaced by what they point to.
        replace       Whether to take the place of other content that has this name.
        if_digest     Replace only content with this digest. "none": only if the name is free.

        Raises `Conflict` if there is other content with this name, `SourceChanged`, `NoSpace`,
        `TimedOut`, `UsageError` if there is no such file, and `IntegrityError` if a `sha256:` cid
        is not that of the content.
        """
        request = ImportRequest(
            to_absolute_path(path),
            cid,
            tag,
            ttl_s,
            copies,
            pin,
            link,
            timeout_s,
            follow_links=follow_links,
            no_wait=no_wait,
            replace=replace,
            if_digest=if_digest,
        )
        result = self._ensure_node().import_path(request, _adapt_progress(progress))
        return _convert(result, ImportResult)

    def import_bytes(
        self,
        content: AnyContent,
        cid: str | None = None,
        tag: str = "",
        *,
        ttl_s: float | None = None,
        copies: int = 1,
        no_wait: bool = False,
        pin: bool = False,
        replace: bool = False,
        if_digest: str | None = None,
        timeout_s: float | None = None,
        progress: ProgressCallback | None = None,
    ) -> ImportResult:
        """Puts content into the cache that is no file on disk.

        content  `bytes` or any other buffer, such as an array; a file open in binary mode, which is
                 read from its present place on; or an iterable of buffers. If reading it raises an
                 error, nothing is imported.

        All other arguments and errors are those of `import_file`. Also raises `WrongType`, which is
        a `TypeError`, for text, and `UsageError` for a file that is not empty and is positioned at
        its end, as after writing to it without `seek(0)`.
        """
        parts = iter_content_chunks(content)
        request = ImportRequest(
            None,
            cid,
            tag,
            ttl_s,
            copies,
            pin,
            False,
            timeout_s,
            replace=replace,
            no_wait=no_wait,
            if_digest=if_digest,
        )
        query, on_event = request_fields(request), _adapt_progress(progress)
        response = self._ensure_node().upload(
            "/v1/tasks", query=query, parts=parts, on_progress=on_event
        )
        return _convert(response, ImportResult)

    def import_files(self, files: Iterable[Importable]) -> Iterator[BatchResult[ImportResult]]:
        """Imports many files. Small ones cost a fraction of what `import_file` costs.

        files  Paths, pairs of a path and a cid, or `gossipcache.requests.ImportRequest`s. They are
               drawn as the work goes on.

        Yields how each import ended, in the order of `files`: `get()` gives the result, or raises
        the error. An error ends no other import. The work goes on as you draw the results.
        """
        for batch in split_into_batches(to_import_requests(files)):
            yield from import_files(self._clone()._ensure_node(), batch)

    def get(
        self,
        cid: str,
        tag: str = "",
        *,
        digest: str | None = None,
        publisher: str | None = None,
        timeout_s: float | None = None,
        progress: ProgressCallback | None = None,
    ) -> Path:
        """The path of a read-only file or folder with the content, for programs that take a path.

        The first call fetches the content. A later call, also by another process, gives the same
        path at once, until the task gets other content. If possible, the file shares the disk space
        of the node's own copy. To get a file that is yours to change, use `export`.

        The file is in `~/.cache/gossipcache`, or in `files` of the home if you chose one. The path
        is valid while the node stores this content, and for an hour afterwards. It expires earlier
        after `delete` or `gc`, once `get` has returned two newer versions, or if the outputs exceed
        the node's quota; docs/how-to/python.md has the exact rules. You may delete it at any time.

        Raises `TaskNotFound`, `NodeUnreachable` if no node that has the content can be reached,
        `IntegrityError`, `NoSpace`, `TimedOut`.
        """
        task = TaskQuery(cid, tag, digest, publisher)
        client = self._ensure_node()

        def fetch_info() -> ContentInfo:
            # A range after the end tells the digest, and nothing is fetched for it.
            query = task_query_fields(task) | {"sparse": True, "timeout_s": timeout_s}
            return read_range(
                client, lambda _part: None, cid, query, OFFSET_PAST_END, OFFSET_PAST_END + 1
            )

        if self._checkout_root != self._home.checkouts_path:
            with suppress(OSError):  # It exists already, or this user has no node.
                self._home.checkouts_link_path.symlink_to(self._checkout_root)
        checkouts, look_up = CheckoutCache(self._checkout_root), partial(look_up_tasks, client)
        info, deadline = fetch_info(), math.inf
        while True:
            wanted = task._replace(digest=info.digest)

            def write(path: Path, wanted: TaskQuery = wanted) -> None:
                # Later calls trust the file, so it must be durable before it gets its name.
                request = build_export_request(
                    wanted, path, link=True, timeout_s=timeout_s, sync=True
                )
                export(client, request, _adapt_progress(progress))

            try:
                return checkouts.get_or_create(wanted, info.size, write, look_up, timeout_s)
            except (Conflict, TaskNotFound):
                # The task got other content meanwhile. Nodes hear of that one after the other.
                before, info = info, fetch_info()
                if info == before and time.monotonic() > deadline:
                    raise
                deadline = min(deadline, time.monotonic() + REPLACE_PROPAGATION_TIMEOUT_S)
                time.sleep(GET_RETRY_DELAY_S)

    def read(
        self,
        cid: str,
        tag: str = "",
        *,
        path: str | PurePath | None = None,
        offset: int = 0,
        count: int | None = None,
        digest: str | None = None,
        publisher: str | None = None,
    ) -> bytes:
        """The content as bytes.

        path    One file of a folder, as "data/part-1". Without it, a folder is a tar archive.
        offset  Where to begin.
        count   How many bytes to read. The node then fetches only the pieces that have them. There
                are fewer bytes at the end of the content. Without it, reads to the end.

        Raises `TaskNotFound`, `NodeUnreachable`, `IntegrityError`, `UsageError`.
        """
        if offset < 0:
            raise UsageError(f"the offset is {offset}", "give a place from the start on")
        if count is not None and count <= 0:
            return b""
        query = task_query_fields(TaskQuery(cid, tag, digest, publisher))
        query |= {"path": _normalize_member_path(path), "sparse": True}
        stop = None if count is None else offset + count

        def read_once() -> bytes:
            buffer = io.BytesIO()  # getvalue() does not copy the buffer.
            read_range(self._ensure_node(), buffer.write, cid, query, offset, stop)
            return buffer.getvalue()

        for _ in range(READ_RETRIES):
            with suppress(Conflict):  # The task was replaced during the read.
                return read_once()
        return read_once()

    def open(
        self,
        cid: str,
        tag: str = "",
        *,
        path: str | PurePath | None = None,
        whole: bool = True,
        digest: str | None = None,
        publisher: str | None = None,
    ) -> io.BufferedReader:
        """A task as a seekable binary file. What you read is fetched before the rest, and verified.

        path   One file of a folder, as "data/part-1.parquet". Without it, a folder is read as a tar
               archive, for `tarfile.open(fileobj=…)`. `get` and `export` unpack the folder.
        whole  Whether the node also fetches the rest, so that later reads are quick. With False, it
               fetches only the pieces (4 to 16 MiB) that you read. Choose this to read a little of
               a large file, such as one column of a Parquet file.

        Returns when the size is known; reads wait for the content. For text, wrap the file in
        `io.TextIOWrapper`.

        Raises `TaskNotFound`, also if the folder has no file at `path`. If the task is replaced
        after the first read, a later read raises `Conflict`.
        """
        task = TaskQuery(cid, tag, digest, publisher)
        raw = TaskFile(self._ensure_node, task, _normalize_member_path(path), whole=whole)
        return io.BufferedReader(raw, READ_BUFFER_BYTES)

    def files(
        self, cid: str, tag: str = "", *, digest: str | None = None, publisher: str | None = None
    ) -> tuple[DirectoryFile, ...]:
        """The paths and sizes of the files in a folder, for `open` and `read`. Empty for a file.

        Raises `TaskNotFound`, `NodeUnreachable`.
        """
        query = task_query_fields(TaskQuery(cid, tag, digest, publisher))
        response = self._ensure_node().call("GET", task_path(cid, "files"), query=query)
        return _convert(response["files"], tuple[DirectoryFile, ...])

    def export(
        self,
        cid: str,
        path: AnyPath,
        tag: str = "",
        *,
        digest: str | None = None,
        publisher: str | None = None,
        local: bool = False,
        overwrite: bool = False,
        link: bool = False,
        sync: bool = False,
        times: bool = False,
        timeout_s: float | None = None,
        progress: ProgressCallback | None = None,
    ) -> ExportResult:
        """Writes the content to a file or folder of yours, whole and verified, or not at all.

        path       The new file or folder. A folder goes into the one at `path`, if there is one.
                   Other files there stay as they are.
        local      Whether to ask no other node.
        overwrite  Whether to replace files that exist.
        link       Whether the output may share the disk space of the node's copy. It is then
                   read-only. `method` of the result says how the output was made.
        sync       Whether to return only when the output would survive a power cut.
        times      Whether to restore the files' original modification times.

        Raises `TaskNotFound`, `Conflict` if files exist and not `overwrite`, `NodeUnreachable`,
        `IntegrityError`, `NoSpace`, `NotPermitted`, `TimedOut`.
        """
        task = TaskQuery(cid, tag, digest, publisher)
        request = build_export_request(
            task,
            path,
            local=local,
            overwrite=overwrite,
            link=link,
            timeout_s=timeout_s,
            sync=sync,
            times=times,
        )
        result = export(self._ensure_node(), request, _adapt_progress(progress))
        return _convert(result, ExportResult)

    def export_files(
        self,
        tasks: Iterable[Exportable],
        *,
        overwrite: bool = False,
        sync: bool = False,
        times: bool = False,
    ) -> Iterator[BatchResult[ExportResult]]:
        """Exports many tasks, as `import_files` imports many files.

        tasks  Pairs of a cid and a path, or `gossipcache.requests.ExportRequest`s.

        All other arguments are those of `export`.
        """
        requests = to_export_requests(tasks, overwrite=overwrite, sync=sync, times=times)
        for batch in split_into_batches(requests):
            yield from export_files(self._clone()._ensure_node(), batch)

    def exists(self, cid: str, tag: str = "", *, timeout_s: float = 10.0) -> bool:
        """Whether the task can be had now. Raises `TimedOut`."""
        try:
            self.stat(cid, tag, timeout_s=timeout_s)
        except TaskNotFound:
            return False
        return True

    def stat(
        self,
        cid: str,
        tag: str = "",
        *,
        digest: str | None = None,
        publisher: str | None = None,
        local: bool = False,
        timeout_s: float = 10.0,
    ) -> StatResult:
        """The size, digest and publisher of a task, and the nodes that have it.

        local  Whether to look only at what this node has.

        Raises `TaskNotFound` unless the nodes that are alive together have all of it, `TimedOut`.
        """
        query = task_query_fields(TaskQuery(cid, tag, digest, publisher))
        query |= {"local": local, "timeout_s": timeout_s}
        limit_s = timeout_s or None
        response = self._ensure_node().call("GET", task_path(cid), query=query, timeout_s=limit_s)
        return _convert(response, StatResult)

    def watch(self, cid: str, tag: str = "") -> Iterator[TaskVersion]:
        """Yields the present version of a task, and each later one as soon as it is there.

            for version in cache.watch("policy", "latest"):
                weights = cache.get("policy", "latest", digest=version.digest)

        If the content changes quickly, some versions are left out. The last one always comes. The
        task need not exist yet. If the node restarts, this goes on.
        """
        after = 0
        while True:
            version = self._wait_for_version(TaskQuery(cid, tag), after)
            yield version
            after = version.version

    def history(self, cid: str, tag: str = "", *, timeout_s: float = 10.0) -> HistoryResult:
        """Return the most recent versions of an entry, oldest first.

        Raises:
            TaskNotFound: If the entry does not exist.
            TimedOut: If the lookup takes longer than `timeout_s`.
        """
        query = {"tag": tag, "timeout_s": timeout_s}
        response = self._ensure_node().call(
            "GET", task_path(cid, "history"), query=query, timeout_s=timeout_s or None
        )
        return _convert(response, HistoryResult)

    def _wait_for_version(self, task: TaskQuery, after: int) -> TaskVersion:
        # Only the first call starts a node: a later one waits until the node is back.
        client = self._client if after else self._ensure_node()
        return _convert(client.wait_for_version(task, after), TaskVersion)

    def push(
        self,
        cid: str,
        tag: str = "",
        *,
        to: str | Iterable[str] = "all",
        digest: str | None = None,
        publisher: str | None = None,
        wait: bool = True,
        timeout_s: float | None = None,
        progress: ProgressCallback | None = None,
    ) -> PushResult:
        """Copies a task to chosen nodes, so that users there have it at once.

        to         "all", the name or id of a node, "zone=ZONE", or several of these.
        wait       Whether to return only when the copies are complete.
        timeout_s  Copies that are not complete after so many seconds count as missing.

        `copies` of the result says which nodes have the content, and why others do not.

        Raises `TaskNotFound`, and `UsageError` if `to` names no node.
        """
        body = task_query_fields(TaskQuery(cid, tag, digest, publisher))
        names = (to,) if isinstance(to, str) else tuple(to)
        body |= {"to": names, "no_wait": not wait, "timeout_s": timeout_s}
        path, on_event = task_path(cid, "push"), _adapt_progress(progress)
        return _convert(self._ensure_node().run(path, body=body, on_progress=on_event), PushResult)

    def follow(self, cid: str, tag: str = "") -> FollowedTask:
        """Has this node always keep the newest content of a task, so that `get` gives it at once.

        The node goes on with this after a restart, until `unfollow`. The task need not exist yet.
        Until new content is complete here, the node keeps the content before it.
        """
        response = self._ensure_node().call("PUT", task_path(cid, "follow"), query={"tag": tag})
        return _convert(response, FollowedTask)

    def unfollow(self, cid: str, tag: str = "") -> None:
        """Takes back `follow`. Raises `TaskNotFound` if the node does not follow the task."""
        self._ensure_node().call("DELETE", task_path(cid, "follow"), query={"tag": tag})

    def followed(self) -> tuple[FollowedTask, ...]:
        """The tasks that this node follows, and whether their newest content is here."""
        response = self._ensure_node().call("GET", "/v1/followed")
        return _convert(response["tasks"], tuple[FollowedTask, ...])

    def delete(
        self,
        cid: str,
        tag: str = "",
        *,
        digest: str | None = None,
        publisher: str | None = None,
        local: bool = False,
        force: bool = False,
        timeout_s: float = 10.0,
    ) -> DeleteResult:
        """Delete the task on all nodes, and the outputs of `get`. Exported files stay.

        local      Whether to drop only the copy of this node.
        force      Whether `local` may drop the last complete copy of the cluster.
        timeout_s  How long to wait for the other nodes.

        `copies` of the result says which nodes have dropped their copy, and why others did not
        confirm this in time. These drop their copy when they hear of the deletion.

        Raises `TaskNotFound`, `NotPermitted`, `TimedOut`.
        """
        query = task_query_fields(TaskQuery(cid, tag, digest, publisher))
        query |= {"local": local, "force": force, "timeout_s": timeout_s}
        limit_s = 2 * timeout_s or None
        response = self._ensure_node().call(
            "DELETE", task_path(cid), query=query, timeout_s=limit_s
        )
        CheckoutCache(self._checkout_root).remove_task(TaskQuery(cid, tag))
        return _convert(response, DeleteResult)

    def pin(self, cid: str, tag: str = "") -> None:
        """Has this node keep its copy, also if it needs room. Raises `TaskNotFound` if the node has
        no copy."""
        self._ensure_node().call("PUT", task_path(cid, "pin"), query={"tag": tag})

    def unpin(self, cid: str, tag: str = "") -> None:
        """Takes back `pin`."""
        self._ensure_node().call("DELETE", task_path(cid, "pin"), query={"tag": tag})

    def tasks(self, prefix: str = "") -> tuple[LocalTask, ...]:
        """The tasks that this node has.

        prefix  Only those whose cid begins with this text.
        """
        response = self._ensure_node().call("GET", "/v1/tasks", query={"prefix": prefix})
        return _convert(response["tasks"], tuple[LocalTask, ...])

    def list_all(self, prefix: str = "") -> ClusterTasks:
        """The tasks of the whole cluster, by cid and tag.

        prefix  Only those whose cid begins with this text.

        If two or more schedulers do not answer, tasks can be missing. Then `silent` of the result
        names these schedulers. Raises `TimedOut` if no scheduler answers.
        """
        return _convert(self._ensure_node().list_cluster(prefix), ClusterTasks)

    def members(self) -> tuple[MemberInfo, ...]:
        """The members of the node's cluster."""
        return _convert(
            self._ensure_node().call("GET", "/v1/members")["members"], tuple[MemberInfo, ...]
        )

    def _ensure_node(self) -> ControlClient:
        """The client of a node that runs. Starts one if that is necessary and allowed."""
        if not self._client.is_connected():
            self._check_not_on_node_thread()
            announce = partial(print, file=sys.stderr)
            find_node(self._client, start=self._start, announce=announce)
        return self._client

    def _check_not_on_node_thread(self) -> None:
        """Raises `UsageError` in the thread that runs the node: it would wait for itself."""
        trio = sys.modules.get("trio")
        if trio is None or not trio.lowlevel.in_trio_run():
            return
        holder = self._home.find_lock_holder()
        if holder is not None and holder.pid == os.getpid() and holder.is_alive_here():
            raise UsageError(
                "this thread runs the node, so it cannot wait for an answer",
                "await the methods of the cache that `open_node` gives",
            )

    def _use_pool(self, pool: ConnectionPool) -> None:
        self._pool = pool
        self._client = ControlClient(self._home, pool)

    def _clone(self) -> Self:
        """The same cache over the same connections. `_abort` ends only its own calls."""
        clone = copy(self)
        clone._use_pool(self._pool)
        return clone

    def _abort(self) -> None:
        """Ends the calls of other threads, in the node too. Later calls fail."""
        self._client.abort()


def _convert(value: object, kind: type[R]) -> R:
    return msgspec.convert(value, kind)


def _adapt_progress(progress: ProgressCallback | None) -> OnEvent | None:
    if progress is None:
        return None
    return lambda event: progress(msgspec.convert(event, Progress))


def _normalize_member_path(path: str | PurePath | None) -> str | None:
    """The path of a file in a folder, as a node takes it."""
    return None if path is None else str(PurePosixPath(path))
