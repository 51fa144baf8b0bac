"""The synchronous library API."""

import io
import os
import shutil
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path, PurePath, PurePosixPath
from typing import Any, Literal, overload
lazy from typing import Self

from msgspec.structs import replace

from gossipcache import requests
from gossipcache.client.autostart import ensure_node_listening
from gossipcache.client.checkouts.cache import CheckoutCache, look_up_tasks
from gossipcache.client.checkouts.repair import has_links, repair_checkout
from gossipcache.client.commands import dispatch
from gossipcache.client.commands.batches import (
    export_files,
    import_files,
    require_success,
    run_until_failure,
)
from gossipcache.client.commands.export.command import build_export_request, export
from gossipcache.client.commands.export.member_paths import check_not_member
from gossipcache.client.commands.folder_listing import Folder, list_folder
from gossipcache.client.commands.import_.command import import_path
from gossipcache.client.commands.import_.source_modes import add_mask, read_content_mask
from gossipcache.client.commands.import_.sources import choose_name
from gossipcache.client.commands.maintenance import collect_garbage, collect_status
from gossipcache.client.commands.name_lookup import (
    check_has_versions,
    find_enclosing_directories,
    find_target,
    list_folder_tags,
    look_up_name,
)
from gossipcache.client.commands.once import UNLIMITED_SLOTS, get_or_create, move_output
from gossipcache.client.commands.prefix_delete import delete_entries, plan_deletion
from gossipcache.client.library.arguments import (
    AnyContent,
    AnyPath,
    Exportable,
    Importable,
    check_ttl,
    iter_content_chunks,
    to_absolute_path,
    to_export_requests,
    to_import_requests,
    to_output_path,
)
from gossipcache.client.library.batch_reads import read_files
from gossipcache.client.library.file import (
    READ_BUFFER_BYTES,
    EntryFile,
    EntryWriter,
    TextEntryWriter,
    read_range,
)
from gossipcache.client.transport.api import ControlClient
from gossipcache.client.transport.deadline import Deadline
from gossipcache.client.transport.http import ConnectionPool
from gossipcache.client.transport.warnings import warning_handler
from gossipcache.errors import (
    FAILOVER_ERRORS,
    EntryNotFound,
    GossipcacheError,
    NodeUnreachable,
    UsageError,
    WrongType,
    use_basic_hints,
)
from gossipcache.files.exclude_files import Paths, read_exclude_files
from gossipcache.home.default_home import find_checkout_root, resolve_home
from gossipcache.home.node_lock import find_lock_holder
from gossipcache.model.ids import derive_task_id, encode_task_name
from gossipcache.model.path_filter import PathFilter, Patterns
from gossipcache.model.results import (
    ClusterEntry,
    CopyRole,
    DeleteResult,
    DirectoryFile,
    DiskUsage,
    EntryVersion,
    ExportResult,
    GcResult,
    HistoryResult,
    ImportResult,
    LocalEntry,
    MemberInfo,
    PinnedEntry,
    PrefixDeleteResult,
    ProgressCallback,
    PushResult,
    ResolveResult,
    StatResult,
    StatusResult,
)
from gossipcache.requests import (
    DEFAULT_TIMEOUT_S,
    DELETE_TIMEOUT_S,
    MAX_SMALL_IMPORT_BYTES,
    ImportRequest,
    TaskQuery,
    Version,
)
from gossipcache.system.filesystem import ROOT_UID
from gossipcache.system.os_errors import suppress_failed_call
from gossipcache.system.paths import probe_type
lazy from gossipcache.client.commands.folders.entry_exports import is_small
lazy from gossipcache.client.commands.folders.export import export_folder
lazy from gossipcache.client.library.snapshot import Snapshot
lazy from gossipcache.model.folder_results import (
    FolderCopyResult,
    FolderExportResult,
    FolderPushResult,
    FolderStatResult,
)

MAX_FOLDER_RELISTINGS = 2
"""How often `get` starts over because a file of the folder has changed."""
_OPEN_MODES = ("rb", "wb", "xb", "r", "w", "x", "rt", "wt", "xt")


class Cache:
    """A client for storing files and directories in a cluster and retrieving them on any machine.

        cache = Cache()
        cache.import_file("model.pt", "model", "v1")    # on one machine
        weights = torch.load(cache.get("model", "v1"))  # on any other

    A file or directory in the cache is an *entry*. A `Cache` is thread-safe, fork-safe and
    picklable. Use `AsyncCache` in async programs. All exceptions are defined in
    `gossipcache.errors`.

    These arguments have the same meaning in every method:
        name: The entry's name, such as "model" or "team/data.parquet". `export`, `get`, `stat`,
            `exists`, `copy`, `move`, `push` and `delete` also take a *folder*, such as "run/3/",
            which stands for all entries of the tag whose names start with it.
        tag: A version tag, such as "v1". Each tag of a name is a separate entry.
        digest: Accept only content with this digest: "sha256:…", "blake3:…" or "tree:…".
        publisher: Accept only content published by the node with this id, in hex.
        version: "previous", or the number that `history` gives the current or previous version.
        include: Patterns that select the files of a directory, written as in `.gitignore`. One
            without a slash, such as "*.json", matches at any depth. A matching directory is
            selected as a whole.
        exclude: Patterns for the files to skip, even if `include` selects them.
        exclude_from: One or more `.gitignore` files with further patterns to skip.
        timeout_s: Raise `TimedOut` this many seconds after the call began, or at once if it is 0
            or less. If the node itself hangs, that can take five seconds longer. None means no
            deadline, although `exists`, `stat`, `history` and `delete` give up by themselves.
        progress: A callback that periodically receives a `Progress`.
    """

    _file_slots = UNLIMITED_SLOTS
    """`AsyncCache` replaces this in the copy that serves one `get_or_create`."""

    def __init__(
        self, home: AnyPath | None = None, *, start: bool = True, consistent: bool = False
    ) -> None:
        """Create a client. It does not connect to or start a node until it is first used.

        Args:
            home: The node's home directory. Defaults to `$GOSSIPCACHE_HOME`, then to the user's
                node, then to the system-wide node.
            start: Whether to start the node in the background if it is not running. If false,
                or if the node was drained or belongs to `node run`, calls raise `NodeUnreachable`.
            consistent: Whether reads raise `TimedOut` if no quorum of schedulers is reachable. By
                default they return the newest version within reach. A warning is then added to
                the result, or logged to the "gossipcache" logger. `watch` waits for a quorum
                instead of raising.
        """
        self._consistent = consistent
        self._home = resolve_home(None if home is None else os.fspath(home))
        self._checkout_root = find_checkout_root(self._home)
        self._start = start
        self._is_clone = False
        self._set_connection_pool(ConnectionPool())

    def close(self) -> None:
        """Close idle connections to the node. This is optional, and later calls reconnect."""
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
        self._set_connection_pool(ConnectionPool())

    def import_file(
        self,
        path: AnyPath,
        name: str | None = None,
        tag: str = "",
        *,
        by_digest: bool = False,
        ttl_s: float | None = None,
        copies: int | None = None,
        no_wait: bool = False,
        pin: bool = False,
        link: bool = False,
        spread: bool = False,
        follow_links: bool = False,
        times: bool = False,
        checksum: bool = False,
        include: Patterns = (),
        exclude: Patterns = (),
        exclude_from: Paths = (),
        replace: bool = False,
        if_digest: str | None = None,
        timeout_s: float | None = None,
        progress: ProgressCallback | None = None,
    ) -> ImportResult:
        """Add a file or directory to the cache, making it available to every node in the cluster.

        Args:
            path: The file or directory to import.
            name: The name to store it under. Defaults to the last component of `path`.
            by_digest: Name it after its content instead: "sha256:…", or "tree:…" for a directory.
            ttl_s: Delete the entry from all nodes after this many seconds, which must not be 0.
            copies: The number of trusted machines that keep a complete copy. The call waits for
                these copies. If too few are available, the result's `copies` is lower and its
                `warnings` explain why. Defaults to 1, or to that of the replaced content.
            no_wait: Return before the other copies are complete.
            pin: Keep later versions on this node too; see `pin`.
            link: Allow the node to link to the file, or to the large files of a directory, instead
                of copying. They must not be modified afterwards.
            spread: Store it on the trusted machines that have room. A directory may then be larger
                than any one of them, and calling this again resumes its import. A file must fit
                on this machine, but only until it has arrived.
            follow_links: Import the targets of symlinks in a directory instead of the links.
            times: Record modification times, which exports restore. They become part of a
                directory's digest.
            checksum: Read every file of a directory, even those that seem unchanged.
            replace: Replace the content if the name already exists.
            if_digest: Replace only if the current content has this digest. "none" requires an
                unused name.

        Returns:
            The name, digest and size of the entry.

        Raises:
            Conflict: If the name already has different content, or `if_digest` does not match.
            IntegrityError: If `name` is a digest that does not match the content.
            NoSpace: If the content does not fit in the cache.
            SourceChanged: If the file is modified during the import.
            TimedOut: If the import takes longer than `timeout_s`.
            UsageError: If `path` does not exist.
        """
        check_ttl(ttl_s)
        source = to_absolute_path(path)
        request = ImportRequest(
            source,
            choose_name(source, name, by_digest=by_digest),
            tag,
            ttl_s,
            copies,
            pin=pin,
            link=link,
            spread=spread,
            follow_links=follow_links,
            times=times,
            checksum=checksum,
            no_wait=no_wait,
            replace=replace,
            if_digest=if_digest,
        )
        path_filter = PathFilter.from_patterns(include, exclude, read_exclude_files(exclude_from))
        client = self._start_call(timeout_s)
        return import_path(client, request, progress, path_filter)

    def import_bytes(
        self,
        content: AnyContent,
        name: str | None = None,
        tag: str = "",
        *,
        by_digest: bool = False,
        ttl_s: float | None = None,
        copies: int | None = None,
        no_wait: bool = False,
        pin: bool = False,
        spread: bool = False,
        replace: bool = False,
        if_digest: str | None = None,
        timeout_s: float | None = None,
        progress: ProgressCallback | None = None,
    ) -> ImportResult:
        """Add in-memory or streamed data to the cache.

        It needs either `name` or `by_digest`. The other arguments, the result and further
        exceptions are the same as for `import_file`.

        Args:
            content: A buffer such as `bytes` or an array, a binary file object, or an iterable of
                buffers. A file is read from its current position, and its copies are closed as
                it is. If reading fails, nothing is imported.

        Raises:
            WrongType: If `content` is text or another unsupported type. This is a `TypeError`.
            UsageError: If a non-empty file is positioned at its end, typically because it was
                written without a following `seek(0)`.
        """
        check_ttl(ttl_s)
        parts = iter_content_chunks(content)
        request = ImportRequest(
            None,
            choose_name(None, name, by_digest=by_digest),
            tag,
            ttl_s,
            copies,
            pin=pin,
            spread=spread,
            replace=replace,
            no_wait=no_wait,
            if_digest=if_digest,
        )
        request = add_mask(request, read_content_mask(content))
        client = self._start_call(timeout_s)
        if isinstance(content, bytes) and len(content) <= MAX_SMALL_IMPORT_BYTES:
            return client.import_small(request, content, progress)
        return client.upload(request, parts, progress)

    def import_files(
        self,
        files: Iterable[Importable],
        *,
        tag: str = "",
        by_digest: bool = False,
        copies: int | None = None,
        spread: bool = False,
        replace: bool = False,
        timeout_s: float | None = None,
    ) -> tuple[ImportResult, ...]:
        """Import many files in batches, which is much faster than `import_file` for small files.

        The other arguments are the same as for `import_file`, and apply to every file.

        Args:
            files: Paths or (path, name) pairs. With `replace`, their names must differ.
            by_digest: Name plain paths after their content, rather than their last component.

        Returns:
            The result of each file, in order.

        Raises:
            PartialFailure: If any file has failed, after trying all of them. See its `outcomes`.
        """
        deadline = Deadline(timeout_s)
        imports = to_import_requests(
            files, tag=tag, by_digest=by_digest, copies=copies, spread=spread, replace=replace
        )
        outcomes = import_files(self._clone()._connect(deadline), imports)
        return require_success("import", [item.path for item in imports], outcomes)

    def get(
        self,
        name: str,
        tag: str = "",
        *,
        digest: str | None = None,
        publisher: str | None = None,
        version: Version | None = None,
        timeout_s: float | None = None,
        progress: ProgressCallback | None = None,
    ) -> Path:
        """Download an entry if necessary, and return the path of a read-only checkout.

        Later calls, from any process, return the same path immediately until the entry is replaced.
        The checkout shares disk space with the node's copy where possible, but for root not with a
        copy that the cluster needs. Use `export` for a writable copy. Files that were removed from
        the checkout or replaced are restored, and files that were added stay.

        A folder gets a new path whenever one of its files is added, replaced or deleted.

        Returns:
            A path under `~/.cache/gossipcache`, or under `files` in an explicitly chosen home. It
            is valid while the node stores the content, and for an hour afterwards. It expires
            earlier after `delete` or `gc`, once `get` has returned two newer versions, or if
            newer checkouts need the node's quota. You may delete it at any time.

        Raises:
            EntryNotFound: If the entry does not exist.
            Conflict: If a file of a folder is replaced faster than it can be read.
            NodeUnreachable: If no node with a copy is reachable.
            IntegrityError: If the content fails verification.
            NoSpace: If it is larger than the node's quota, or there is not enough disk space.
            TimedOut: If the download takes longer than `timeout_s`.
        """
        task = TaskQuery(name, tag, digest, publisher, version)
        return self._get(self._start_call(timeout_s), task, progress)

    def _get(
        self, client: ControlClient, task: TaskQuery, progress: ProgressCallback | None
    ) -> Path:
        with look_up_name(lambda: client, task) as found:
            if isinstance(found, Folder):
                return self._get_folder(self._clone()._connect(client.deadline), found, progress)
            task, resolve = found, requests.ResolveRequest(found)
            info = client.send(resolve)
        while True:
            try:
                return self._check_out(client, task, info, progress)
            except FAILOVER_ERRORS:
                # A checkout asks for one blob, so the node cannot fail over to a newer version.
                failed_blob_id = info.blob_id
                with suppress(GossipcacheError):
                    info = client.send(resolve)
                if info.blob_id == failed_blob_id:
                    raise

    def _check_out(
        self,
        client: ControlClient,
        task: TaskQuery,
        info: ResolveResult,
        progress: ProgressCallback | None,
    ) -> Path:
        task = replace(task, blob_id=info.blob_id)

        def write(path: Path, *, link: bool = True) -> None:
            # Later calls trust the file, so it must be on disk before it is renamed into place.
            request = build_export_request(task, str(path), link=link, sync=True)
            with use_basic_hints():
                export(client, request, progress)

        def list_roles() -> list[CopyRole | None]:
            return [client.send(requests.ResolveRequest(task, copy_role=True)).copy_role]

        key = replace(task, digest=info.digest)
        if info.path:
            # The same path may be a deleted name, whose checkouts are removed at once.
            key = replace(key, tag=derive_task_id(task.cid, task.tag).hex())
        entry_name = task.cid.rstrip("/").removesuffix(f"/{info.path}") if info.path else task.cid
        sources = [(derive_task_id(entry_name, task.tag).hex(), info.digest)]
        is_stored = info.origin == "cache"
        return self._provide_checkout(
            client, key, info.size, sources, write, list_roles, is_stored=is_stored
        )

    def _get_folder(
        self, client: ControlClient, folder: Folder, progress: ProgressCallback | None
    ) -> Path:
        for _ in range(MAX_FOLDER_RELISTINGS):
            try:
                return self._check_out_folder(client, folder, progress)
            except FAILOVER_ERRORS:
                failed = folder
                with suppress(GossipcacheError):
                    folder = list_folder(client, folder.task)
                if not folder.files or folder.compute_digest() == failed.compute_digest():
                    raise
        return self._check_out_folder(client, folder, progress)

    def _check_out_folder(
        self, client: ControlClient, folder: Folder, progress: ProgressCallback | None
    ) -> Path:
        task = folder.task

        def write(path: Path, *, link: bool = True) -> None:
            request = build_export_request(task, str(path), link=link, sync=True)
            export_folder(client, folder, request, progress, is_staged=True)

        def find_role(entry: ClusterEntry) -> CopyRole | None:
            request = requests.ResolveRequest(folder.build_query(entry), copy_role=True)
            return client.send(request).copy_role

        def list_roles() -> list[CopyRole | None]:
            large = [entry for entry in folder.files if not is_small(entry)]
            return run_until_failure(client, large, find_role)

        # The prefix may be the name of a deleted marker too.
        key = TaskQuery(task.cid, task.task_id.hex(), folder.compute_digest())
        sources = [(entry.entry_id, entry.digest) for entry in folder.files]
        return self._provide_checkout(
            client, key, folder.size, sources, write, list_roles, folder.files
        )

    def _provide_checkout(
        self,
        client: ControlClient,
        key: TaskQuery,
        size_bytes: int,
        sources: Sequence[tuple[str, str]],
        write: Callable[..., None],
        list_roles: Callable[[], Sequence[CopyRole | None]],
        members: Sequence[ClusterEntry] = (),
        *,
        is_stored: bool = False,
    ) -> Path:
        """Return the checkout `key`. `list_roles` describes the copies that it may link to.

        For `sources`, see `CheckoutCache.make_room`.
        """

        def unlink_needed_files(path: Path) -> None:
            """Replace hard links to a copy that the cluster needs. No mode keeps root out."""
            if os.geteuid() != ROOT_UID or not has_links(path):
                return
            roles = list_roles()
            # A download stays usable if it fits the disk only once.
            if "imported" in roles or (
                "needed" in roles and shutil.disk_usage(path).free > size_bytes
            ):
                repair_checkout(path, partial(write, link=False), keeps_links=False)

        if self._checkout_root != self._home.checkouts_path and not self._home.is_visited_by_root():
            with suppress_failed_call():  # The link already exists, or this user has no node.
                self._home.checkouts_link_path.symlink_to(self._checkout_root)
        checkouts, look_up = self._open_checkouts(), partial(look_up_tasks, client)
        slots = self._file_slots
        hold_slot = slots.hold_for_output if is_stored else slots.hold_for_download
        exists = probe_type(checkouts.locate(key, size_bytes)) is not None
        if not exists:
            checkouts.make_room(key.cid, size_bytes, sources, look_up)
        if slots is UNLIMITED_SLOTS or exists:
            hold_slot = nullcontext
        with hold_slot(client.deadline.remaining_s):
            return checkouts.get_or_create(
                key, size_bytes, write, look_up, client.back_off, unlink_needed_files, members
            )

    def get_or_create(
        self,
        name: str,
        create: Callable[[Path], object],
        tag: str = "",
        *,
        ttl_s: float | None = None,
        copies: int | None = None,
        times: bool = False,
        timeout_s: float | None = None,
        progress: ProgressCallback | None = None,
    ) -> Path:
        """Return a checkout like `get`, creating the entry once for the whole cluster if necessary.

            path = cache.get_or_create("data/train", lambda path: urlretrieve(url, path))

        If no member has the entry, one caller runs `create` and the others wait. Their
        `Progress.waits_for` names its node. If `create` raises, nothing is imported, the exception
        propagates, and the next caller tries. The same happens if a caller or its node dies.

        If the entry is unavailable, but a member that is offline may have it, it is not replaced.
        `create` then runs for this caller alone, with a warning, and the checkout is private. Like
        any checkout that the node does not store, it expires after an hour.

        Without a quorum of schedulers, each node runs `create` and imports provisionally.

        Args:
            create: Writes a file or directory to the path that it receives, which is under
                `$TMPDIR` (default: /var/tmp) and does not exist yet.
            ttl_s: The lifetime of a newly created entry; see `import_file`.
            copies: The number of trusted machines that keep a newly created entry.
            times: Record the modification times of a newly created entry.
            timeout_s: Limits the waits for others, but not `create` or an import that advances.

        Raises:
            NotPermitted: If the entry has to be created, but the caller may not write its name.
        """
        if not callable(create):
            raise WrongType(f"invalid create: {create!r}", "pass the name, a function and the tag")
        check_ttl(ttl_s)
        client = self._start_call(timeout_s)

        def keep_private(output: Path, warning: str) -> Path:
            warning_handler.get()(warning)
            # This is the only copy. Under a task of its own, `get` never returns it, and it is not
            # pruned as an old version, or as that of a deleted name.
            token = os.urandom(16).hex()
            task = TaskQuery(name, token, f"private:{token}")
            size_bytes = sum(path.lstat().st_size for path in (output, *output.rglob("*")))
            move, look_up = partial(move_output, output), partial(look_up_tasks, client)
            checkouts = self._open_checkouts()
            return checkouts.get_or_create(task, size_bytes, move, look_up, client.back_off)

        path, imported = get_or_create(
            client,
            ImportRequest(None, name, tag, ttl_s, copies, times=times),
            create,
            partial(self._get, client, TaskQuery(name, tag), progress),
            keep_private,
            on_progress=progress,
            slots=self._file_slots,
        )
        for warning in imported.warnings if imported else ():
            warning_handler.get()(warning)
        return path

    def read(
        self,
        name: str,
        tag: str = "",
        *,
        path: str | PurePath | None = None,
        offset: int = 0,
        count: int | None = None,
        digest: str | None = None,
        publisher: str | None = None,
        version: Version | None = None,
        timeout_s: float | None = None,
    ) -> bytes:
        """Return the content of an entry, or a byte range of it.

        Args:
            name: A name, or a path inside a directory, such as "dataset/part-1". A directory is
                read as a tar archive.
            path: A path inside the directory `name`, even one that another name hides.
            offset: The position of the first byte to read.
            count: The maximum number of bytes to read. The node downloads only the pieces that
                cover the range. Defaults to the rest of the content.

        Raises:
            EntryNotFound: If the entry or `path` does not exist.
            NodeUnreachable: If no node with a copy is reachable.
            IntegrityError: If the content fails verification.
            TimedOut: If the read takes longer than `timeout_s`.
            UsageError: If `offset` is negative.
        """
        if offset < 0:
            raise UsageError(f"invalid offset: {offset}", "pass an offset of 0 or more")
        if count is not None and count <= 0:
            return b""
        task, member = (
            TaskQuery(name, tag, digest, publisher, version),
            _normalize_member_path(path),
        )
        request = requests.ContentRequest(task, member, sparse=True)
        stop = None if count is None else offset + count
        buffer = io.BytesIO()  # getvalue() does not copy the buffer.
        read_range(self._start_call(timeout_s), request, buffer.write, offset, stop)
        return buffer.getvalue()

    def read_many(
        self, names: Iterable[str], *, tag: str = "", timeout_s: float | None = None
    ) -> tuple[bytes, ...]:
        """Return the contents of many files in order, which is much faster than `read` for each.

        All files of one directory come from one version of it.

        Args:
            names: Names, or paths inside directories, such as "dataset/part-1". Together they may
                be 32 MiB long.

        Raises:
            PartialFailure: If any file has failed, after trying all of them. See its `outcomes`.
        """
        if isinstance(names, str | bytes):
            raise WrongType(f"invalid names: {names!r}", "pass a list of names")
        names = list(names)
        outcomes = read_files(self._start_call(timeout_s), requests.BatchReadRequest(tag), names)
        contents = [item[0] if isinstance(item, list) else item for item in outcomes]
        return require_success("read", names, contents)

    @overload
    def open(
        self,
        name: str,
        mode: Literal["rb"] = "rb",
        *,
        tag: str = "",
        path: str | PurePath | None = None,
        whole: bool = True,
        digest: str | None = None,
        publisher: str | None = None,
        version: Version | None = None,
        timeout_s: float | None = None,
    ) -> io.BufferedReader: ...

    @overload
    def open(
        self,
        name: str,
        mode: Literal["wb", "xb"],
        *,
        tag: str = "",
        ttl_s: float | None = None,
        copies: int | None = None,
        no_wait: bool = False,
        pin: bool = False,
        spread: bool = False,
        if_digest: str | None = None,
        timeout_s: float | None = None,
    ) -> EntryWriter: ...

    @overload
    def open(
        self,
        name: str,
        mode: Literal["r", "rt"],
        *,
        tag: str = "",
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
        path: str | PurePath | None = None,
        whole: bool = True,
        digest: str | None = None,
        publisher: str | None = None,
        version: Version | None = None,
        timeout_s: float | None = None,
    ) -> io.TextIOWrapper: ...

    @overload
    def open(
        self,
        name: str,
        mode: Literal["w", "wt", "x", "xt"],
        *,
        tag: str = "",
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
        ttl_s: float | None = None,
        copies: int | None = None,
        no_wait: bool = False,
        pin: bool = False,
        spread: bool = False,
        if_digest: str | None = None,
        timeout_s: float | None = None,
    ) -> TextEntryWriter: ...

    def open(
        self,
        name: str,
        mode: str = "rb",
        *,
        tag: str = "",
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
        timeout_s: float | None = None,
        **options: Any,
    ) -> io.BufferedReader | io.TextIOWrapper | EntryWriter:
        """Open an entry as a binary or text file.

            with cache.open("checkpoint", "wb") as file:
                torch.save(state, file)

        A file opened for reading is seekable, and stays with the version that it opened if the
        entry is replaced. Reads block until their data has been downloaded and verified, and take
        priority over the rest of the download.

        A file opened for writing streams into the cache, and is published when it is closed.
        Its `result` attribute then holds the `ImportResult`. Nothing is published if an exception
        leaves the `with` block. During an exception, `close` discards the content and raises. A
        file that is never closed is discarded too, with a warning.

        Args:
            mode: "rb" to read, "wb" to create or replace a file, or "xb" to create it only.
                "r", "w" and "x" do the same for text.
            encoding: For text, as in the built-in `open`.
            errors: For text, as in the built-in `open`.
            newline: For text, as in the built-in `open`.
            timeout_s: Limits each wait, as for a socket: opening, reading, writing and closing.
            **options: For writing, those of `import_file`: `ttl_s`, `copies`, `no_wait`, `pin`,
                `spread` and `if_digest`. For reading, `digest`, `publisher`, `version`, and:

                - `path`: See `read`, which also describes `name`.
                - `whole`: Whether to download the rest of the file in the background (the
                  default). If false, only the pieces that you read are downloaded. They have
                  at most 4 MiB, or 16 MiB in an entry of 256 GiB or more.

        Raises:
            EntryNotFound: If the entry or `path` does not exist. Reads raise it if the entry is
                deleted, or if it was replaced and all copies of the opened version are gone.
            Conflict: On closing, if the name is that of a directory, or "x" finds it in use.
            QuorumLost: On closing, if too many machines are offline to confirm the write.
            TooFewCopies: On closing, if a machine that is online has not taken a copy, for example
                because it is full. The file is stored nevertheless.
            UsageError: For any other mode, such as "a".
        """
        if mode not in _OPEN_MODES:
            raise UsageError(
                f"invalid mode: {mode!r}", "use 'rb', 'wb' or 'xb', or 'r', 'w' or 'x' for text"
            )
        is_text, deadline = "b" not in mode, Deadline(timeout_s)
        if is_text:  # A mistake must raise before there is a file to clean up.
            io.TextIOWrapper(io.BytesIO(), encoding, errors, newline)
        elif (encoding, errors, newline) != (None, None, None):
            raise UsageError(
                f"invalid mode for an encoding, errors or newline: {mode!r}", f"use {mode[0]!r}"
            )
        if "r" in mode:
            file = self._open_reader(name, tag, deadline, **options)
            reader: io.BufferedReader = io.BufferedReader(file, READ_BUFFER_BYTES)
            return io.TextIOWrapper(reader, encoding, errors, newline) if is_text else reader
        writer = self._open_writer(name, tag, deadline, is_exclusive="x" in mode, **options)
        return TextEntryWriter(writer, encoding, errors, newline) if is_text else writer

    def _open_reader(
        self,
        name: str,
        tag: str,
        deadline: Deadline,
        *,
        path: str | PurePath | None = None,
        whole: bool = True,
        digest: str | None = None,
        publisher: str | None = None,
        version: Version | None = None,
    ) -> EntryFile:
        task = TaskQuery(name, tag, digest, publisher, version)
        request = requests.ContentRequest(task, _normalize_member_path(path), sparse=not whole)
        return EntryFile(partial(self._connect, deadline), deadline, request)

    def _open_writer(
        self,
        name: str,
        tag: str,
        deadline: Deadline,
        *,
        is_exclusive: bool,
        ttl_s: float | None = None,
        copies: int | None = None,
        no_wait: bool = False,
        pin: bool = False,
        spread: bool = False,
        if_digest: str | None = None,
        autocommit: bool = True,
        writer_type: type[EntryWriter] = EntryWriter,
    ) -> EntryWriter:
        encode_task_name(name, tag)
        check_ttl(ttl_s)
        self._connect(deadline)  # Fail before the caller produces the content.
        request = ImportRequest(
            None,
            name,
            tag,
            ttl_s,
            copies,
            pin=pin,
            spread=spread,
            replace=not is_exclusive,
            if_digest="none" if is_exclusive else if_digest,
            spares_directory=not is_exclusive and if_digest is None,
            no_wait=no_wait,
            strict=True,
        )
        return writer_type(
            partial(self._connect, deadline), deadline, request, autocommit=autocommit
        )

    def files(
        self,
        name: str,
        tag: str = "",
        *,
        digest: str | None = None,
        publisher: str | None = None,
        version: Version | None = None,
        timeout_s: float | None = None,
    ) -> tuple[DirectoryFile, ...]:
        """List the files in a directory entry.

        Returns:
            Each file's size and its path, which `open` and `read` accept. Empty if the entry is
            a single file.

        Raises:
            EntryNotFound: If the entry does not exist.
            NodeUnreachable: If no node with a copy is reachable.
        """
        task = TaskQuery(name, tag, digest, publisher, version)
        return self._start_call(timeout_s).send(requests.FilesRequest(task))

    def snapshot(
        self,
        name: str,
        tag: str = "",
        *,
        digest: str | None = None,
        version: Version | None = None,
        timeout_s: float | None = None,
    ) -> Snapshot:
        """Return one version of a directory, as a mapping from its files' paths to their content.

            with cache.snapshot("images") as images:
                data = images["cat/1.jpg"]

        A cached file is read from the store and verified in this process, without a request. The
        version stays readable while the snapshot is open, unless its name is deleted or expires.

        Args:
            name: A directory, or a subdirectory of one, such as "images/train".
            timeout_s: Limits each wait, as for `open`.

        Raises:
            EntryNotFound: If the entry does not exist.
            NodeUnreachable: If no node with a copy is reachable.
            UsageError: If it is a file or a folder.
        """
        task = TaskQuery(name.removesuffix("/"), tag, digest, version=version)
        try:
            return Snapshot(self._connect, requests.SnapshotRequest(task), timeout_s)
        except EntryNotFound:
            if tag not in list_folder_tags(partial(self._start_call, timeout_s), task.cid):
                raise
        raise UsageError(
            f"cannot take a snapshot of {task.display_name}: it is a folder, which has no versions",
            "export the folder, and import the result as one directory",
        )

    def export(
        self,
        name: str,
        path: AnyPath,
        tag: str = "",
        *,
        digest: str | None = None,
        publisher: str | None = None,
        version: Version | None = None,
        include: Patterns = (),
        exclude: Patterns = (),
        exclude_from: Paths = (),
        hosts: Iterable[str] | None = None,
        local: bool = False,
        overwrite: bool = False,
        delete: bool = False,
        force: bool = False,
        remove_first: bool = False,
        link: bool = False,
        sync: bool = False,
        checksum: bool = False,
        dry_run: bool = False,
        verbose: bool = False,
        timeout_s: float | None = None,
        progress: ProgressCallback | None = None,
    ) -> ExportResult | FolderExportResult:
        """Download an entry to `path`. The output is verified and appears atomically.

        Args:
            name: A name, or a path inside a directory, such as "model/config.json". Of a folder,
                each file appears by itself, and `delete` and `hosts` are refused.
            path: The destination. A string that ends with a slash means "inside this directory".
                A directory is merged into an existing one file by file. Files that already have
                the right content are not rewritten, and other files are named in a warning.
            hosts: Export on these members instead, over SSH and at the same time. "all" stands for
                those that this machine has added. A relative `path` starts at each host's home.
            local: Use only this node's cache.
            overwrite: Overwrite existing files.
            delete: Overwrite, and delete the other files of an existing directory, as rsync can.
                Mount points, node home directories and paths that `include` or `exclude` leave out
                are kept.
            force: Let `delete` empty your home, or a directory that seems to hold something else.
            remove_first: Overwrite. If both versions do not fit, first remove the files that the
                export would replace or delete. An interrupted export then leaves files missing.
            link: Link to the cached file if possible, which makes the output read-only. A linked
                file keeps the modification time of the cached one.
            sync: Flush the output to disk before returning.
            checksum: Read every existing file of a directory, even those that seem unchanged.
            dry_run: Leave `path` alone, and list in `changes` what would change.
            verbose: List in `changes` what changed.

        Returns:
            The size and sources of the download, the `method` used to create the output, and how
            many files were `added`, `updated` and `deleted`.

        Raises:
            EntryNotFound: If the entry does not exist.
            Conflict: If an existing file differs and `overwrite` is false.
            NodeUnreachable: If no node with a copy is reachable.
            IntegrityError: If the content fails verification.
            NoSpace: If there is not enough disk space.
            NotPermitted: If the destination is not writable.
            PartialFailure: If the content was exported, but `delete` could not remove a file.
                Also if only some `hosts` have failed; its `statuses` has each outcome.
            TimedOut: If the export takes longer than `timeout_s`.
            UsageError: If `delete` would empty your home or an unrelated directory. Also if `path`
                is a string that names a member, such as "gpu3:data".
        """
        connect = partial(self._clone()._connect, Deadline(timeout_s))
        task = TaskQuery(name, tag, digest, publisher, version)
        flags = {
            "local": local,
            "overwrite": overwrite,
            "delete": delete,
            "force": force,
            "remove_first": remove_first,
            "link": link,
            "sync": sync,
            "checksum": checksum,
            "dry_run": dry_run,
            "verbose": verbose,
        }
        # A host refuses other types, such as `overwrite=None`.
        options: dict[str, Any] = {key: bool(value) for key, value in flags.items()}
        path_filter = PathFilter.from_patterns(include, exclude, read_exclude_files(exclude_from))
        options["path_filter"] = path_filter
        target = to_output_path(path)
        if hosts is not None:
            hosts = [hosts] if isinstance(hosts, str) else list(hosts)
        if isinstance(path, str):  # A `Path` has lost the `./` that would exempt it.
            check_not_member(connect, path, hosts or (), _suggest_arguments)
        if hosts is None:
            return dispatch.export_name(connect, task, target, options, progress)
        remote = dispatch.prepare_remote_export(
            connect, task, os.fspath(path), options, hosts, may_start_node=self._start
        )
        return remote.run_for_library(progress)

    def export_files(
        self,
        entries: Iterable[Exportable],
        *,
        tag: str = "",
        overwrite: bool = False,
        delete: bool = False,
        force: bool = False,
        sync: bool = False,
        timeout_s: float | None = None,
    ) -> tuple[ExportResult, ...]:
        """Export many entries in batches, which is much faster than `export` for small files.

        The other arguments are the same as for `export`.

        Args:
            entries: (name, path) pairs.

        Returns:
            The result of each entry, in order.

        Raises:
            PartialFailure: If any entry has failed, after trying all of them. See its `outcomes`.
        """
        deadline = Deadline(timeout_s)
        exports = to_export_requests(
            entries, tag, overwrite=overwrite, delete=delete, force=force, sync=sync
        )
        outcomes = export_files(self._clone()._connect(deadline), exports)
        return require_success("export", [item.path for item in exports], outcomes)

    def exists(self, name: str, tag: str = "", *, timeout_s: float | None = None) -> bool:
        """Return whether the entry exists. Unlike `stat`, this does not look for a reachable copy.

        Raises:
            NodeUnreachable: If `name` is a path in a directory whose listing is out of reach.
            TimedOut: If the lookup takes longer than `timeout_s`.
        """
        connect = partial(self._connect, Deadline(timeout_s))
        task = find_target(connect, TaskQuery(name, tag))
        if isinstance(task, Folder):
            return True
        request = requests.StatRequest(
            task, timeout_s=timeout_s or DEFAULT_TIMEOUT_S, holders=False
        )
        try:
            connect().send(request)
        except EntryNotFound:
            return False
        return True

    def stat(
        self,
        name: str,
        tag: str = "",
        *,
        digest: str | None = None,
        publisher: str | None = None,
        local: bool = False,
        timeout_s: float | None = None,
    ) -> StatResult | FolderStatResult:
        """Return an entry's size, digest and publisher, and the nodes that have it.

        For a folder, return the number of its `files`, their `size` and their `fewest_copies`.

        Args:
            local: Check only this node's cache.

        Raises:
            EntryNotFound: If the entry does not exist.
            NodeUnreachable: If no copy is reachable. If that is so for any file of a folder, this
                is a `FolderUnavailable`, which has the `result`.
            TimedOut: If the lookup takes longer than `timeout_s`.
        """
        connect = partial(self._connect, Deadline(timeout_s))
        task = TaskQuery(name, tag, digest, publisher)
        request = requests.StatRequest(task, local, timeout_s or DEFAULT_TIMEOUT_S)
        return dispatch.stat_name(connect, request)

    def watch(
        self, name: str, tag: str = "", *, timeout_s: float | None = None
    ) -> Iterator[EntryVersion]:
        """Yield the current version of an entry, then each new version as it is published.

            for version in cache.watch("policy", "latest"):
                weights = cache.get("policy", "latest")  # This version or a later one.

        Versions that are replaced quickly may be skipped, but the latest is always yielded. The
        entry does not have to exist yet, and the iterator survives node restarts. For a folder, it
        raises `UsageError`.

        Args:
            timeout_s: Limits each wait for a version. After `TimedOut`, you can go on iterating.
        """
        task, version = TaskQuery(name, tag), None

        def wait() -> EntryVersion:
            nonlocal version
            version = self._wait_for_version(task, version, timeout_s)
            return version

        return iter(wait, None)  # An exception would end a generator.

    def history(self, name: str, tag: str = "", *, timeout_s: float | None = None) -> HistoryResult:
        """Return the most recent versions of an entry, oldest first.

        Raises:
            EntryNotFound: If the entry does not exist.
            TimedOut: If the lookup takes longer than `timeout_s`.
        """
        return self._start_call(timeout_s).send(
            requests.HistoryRequest(TaskQuery(name, tag), timeout_s or DEFAULT_TIMEOUT_S)
        )

    def _wait_for_version(
        self, task: TaskQuery, after: EntryVersion | None, timeout_s: float | None
    ) -> EntryVersion:
        # Only the first call may start a node. Later calls wait for it to come back.
        deadline = Deadline(timeout_s)
        client = self._client.with_deadline(deadline) if after else self._connect(deadline)
        if after is None:
            check_has_versions(lambda: client, task, "watch")
        return client.wait_for_version(task, after)

    def push(
        self,
        name: str,
        tag: str = "",
        *,
        to: str | Iterable[str] = "all",
        digest: str | None = None,
        publisher: str | None = None,
        no_wait: bool = False,
        timeout_s: float | None = None,
        progress: ProgressCallback | None = None,
    ) -> PushResult | FolderPushResult:
        """Copy an entry to selected nodes to warm their caches.

        Args:
            to: "all", a node name or id, "zone=ZONE", or an iterable of these.
            no_wait: Return before the copies are complete.
            timeout_s: Report copies that are incomplete after this many seconds as missing.

        Returns:
            A result whose `copies` lists the outcome on each node, with the cause of any failure.

        Raises:
            EntryNotFound: If the entry does not exist.
            UsageError: If `to` matches no node.
        """
        task = TaskQuery(name, tag, digest, publisher)
        names = (to,) if isinstance(to, str) else tuple(to)
        request, client = requests.PushRequest(task, names, no_wait), self._start_call(timeout_s)
        return dispatch.push_name(lambda: client, request, progress)

    def copy(
        self,
        source: str,
        destination: str,
        tag: str = "",
        *,
        to_tag: str | None = None,
        replace: bool = False,
        timeout_s: float | None = None,
    ) -> ImportResult | FolderCopyResult:
        """Give an entry's content another name, without transferring or storing it again.

        Args:
            source: The existing name.
            destination: The new name.
            tag: The tag of the source.
            to_tag: The tag of the destination. Defaults to `tag`.
            replace: Replace the destination if it already exists.

        Raises:
            EntryNotFound: If the source does not exist.
            Conflict: If the destination has different content and `replace` is false.
            NodeUnreachable: If no node with a copy is reachable.
            PartialFailure: If only a part of a folder is done. Another call does the rest.
        """
        task = TaskQuery(source, tag)
        request = requests.CopyRequest(task, destination, to_tag, replace)
        return self._copy(request, timeout_s)

    def move(
        self,
        source: str,
        destination: str,
        tag: str = "",
        *,
        to_tag: str | None = None,
        replace: bool = False,
        timeout_s: float | None = None,
    ) -> ImportResult | FolderCopyResult:
        """Rename an entry. This is `copy`, with the same arguments, followed by `delete`."""
        task = TaskQuery(source, tag)
        request = requests.CopyRequest(task, destination, to_tag, replace, move=True)
        return self._copy(request, timeout_s)

    def _copy(
        self, request: requests.CopyRequest, timeout_s: float | None
    ) -> ImportResult | FolderCopyResult:
        client = self._clone()._start_call(timeout_s)
        return dispatch.copy_name(lambda: client, request, self._open_checkouts)

    def rollback(self, name: str, tag: str = "", *, timeout_s: float | None = None) -> ImportResult:
        """Make the previous version of an entry current again. A second call undoes the first.

        Raises:
            EntryNotFound: If the entry does not exist or has no previous version.
            NodeUnreachable: If no node with a copy of that version is reachable.
        """
        return self._start_call(timeout_s).send(requests.RollbackRequest(TaskQuery(name, tag)))

    def delete(
        self,
        name: str,
        tag: str = "",
        *,
        digest: str | None = None,
        publisher: str | None = None,
        local: bool = False,
        force: bool = False,
        timeout_s: float | None = None,
    ) -> DeleteResult | PrefixDeleteResult:
        """Delete an entry or a folder from all nodes, with the checkouts returned by `get`.

        Exported files are not affected.

        Args:
            local: Delete only this node's copy.
            force: With `local`, delete even the last complete copy in the cluster.
            timeout_s: This includes the wait for other nodes to confirm, by default 20 seconds.

        Returns:
            A result whose `copies` lists the outcome on each node. A node that did not confirm in
            time removes its copy when it learns of the deletion. For a folder, a result that lists
            the `deleted` entries.

        Raises:
            EntryNotFound: If the entry does not exist.
            NotPermitted: If the caller may not delete the entry.
            PartialFailure: If a part of a folder has stayed, or was written in the meantime.
            TimedOut: If the deletion cannot be recorded in time.
        """
        task = TaskQuery(name, tag, digest, publisher)
        request = requests.DeleteRequest(task, local, force, timeout_s or DELETE_TIMEOUT_S)
        client = self._clone()._start_call(timeout_s)  # An interrupt aborts it.
        return dispatch.delete_name(lambda: client, request, self._open_checkouts)

    def _delete(self, request: requests.DeleteRequest) -> None:
        """Delete one entry, even if its name is that of a folder."""
        self._start_call(None).send(request)
        self._open_checkouts().remove_task(request.task)

    def delete_prefix(
        self,
        prefix: str,
        *,
        keep_last: int = 0,
        dry_run: bool = False,
        timeout_s: float | None = None,
    ) -> PrefixDeleteResult:
        """Delete all entries whose names start with `prefix`.

            cache.delete_prefix("run-7/step-", keep_last=3)

        Args:
            prefix: The start of the names. It must not be empty.
            keep_last: The number of versions to keep, of the names that differ only in their
                numbers, or of the tags of one name. A version stays if it is among the newest by
                its number or by its time. A folder that `prefix` selects, such as "run-7/step-3/",
                is one name. Other names stay, and the result's `warnings` says so. What cannot be
                read now is kept too, and does not count.
            dry_run: Only report what would be deleted.

        Raises:
            TimedOut: If the listing may be incomplete. Nothing is deleted then.
            UsageError: If `prefix` leads into an imported directory. With `keep_last`, also if it
                is unclear which names are the series.
            PartialFailure: If only some of the entries could be deleted; see its `failures`.
        """
        client = self._clone()._start_call(timeout_s)  # An interrupt aborts it.
        plan = plan_deletion(client, prefix, keep_last)
        if dry_run:
            return plan
        return delete_entries(client, plan, self._open_checkouts(), timeout_s or DELETE_TIMEOUT_S)

    def pin(
        self,
        name: str,
        tag: str = "",
        *,
        no_wait: bool = False,
        timeout_s: float | None = None,
        progress: ProgressCallback | None = None,
    ) -> PinnedEntry:
        """Keep the latest version of an entry on this node, until `unpin` is called.

        The pin survives restarts, and the entry does not have to exist yet. The node retains the
        previous version until the new one has downloaded.

        This waits for the current version, and raises the error of a failed download. The pin stays
        in that case, and the node keeps trying.

        Args:
            no_wait: Return before the download is complete.

        Raises:
            UsageError: If `name` is a folder, or a path inside a directory. Nothing is pinned.
        """
        request = requests.PinRequest(TaskQuery(name, tag), no_wait)
        client = self._start_call(timeout_s)
        check_has_versions(lambda: client, request.task, "pin")
        return client.send(request, progress)

    def unpin(self, name: str, tag: str = "", *, timeout_s: float | None = None) -> None:
        """Stop updating an entry on this node, and allow its copy to be evicted.

        Raises:
            EntryNotFound: If the entry is neither pinned nor stored on this node.
        """
        self._start_call(timeout_s).send(requests.UnpinRequest(TaskQuery(name, tag)))

    def pins(self, *, timeout_s: float | None = None) -> tuple[PinnedEntry, ...]:
        """Return the pins of this node, and whether each is up to date."""
        return self._start_call(timeout_s).send(requests.PinsRequest())

    @overload
    def list(
        self, prefix: str = "", *, local: Literal[False] = False, timeout_s: float | None = None
    ) -> tuple[ClusterEntry, ...]: ...

    @overload
    def list(
        self, prefix: str = "", *, local: Literal[True], timeout_s: float | None = None
    ) -> tuple[LocalEntry, ...]: ...

    def list(
        self, prefix: str = "", *, local: bool = False, timeout_s: float | None = None
    ) -> tuple[ClusterEntry | LocalEntry, ...]:
        """List the entries of the whole cluster, sorted by name and tag.

        Each mirrored model, image or bucket is one item of the kind "mirror".

        Args:
            prefix: List only names that start with this string.
            local: List what this node stores instead.

        Raises:
            TimedOut: If the listing may be incomplete, because too few schedulers respond.
            UsageError: If `prefix` leads into an imported directory. `files` lists those.
        """
        client = self._start_call(timeout_s)
        if local:
            return client.send(requests.LocalListRequest(prefix))
        entries = client.list_with_mirrored(prefix, strict=True).entries
        if entries:
            return entries
        for directory in find_enclosing_directories(client, prefix, strict=True):
            arguments = (directory.name, directory.tag) if directory.tag else (directory.name,)
            raise UsageError(
                f"cannot list the names that start with {prefix!r}: {directory.name!r} is an"
                " imported directory, whose files are no entries",
                f"call files({', '.join(map(repr, arguments))})",
            )
        return ()

    def usage(self, prefix: str = "", *, timeout_s: float | None = None) -> DiskUsage:
        """Measure everything that takes space on this node, and say why it is there.

        Args:
            prefix: Return only the rows whose names start with this string. The totals stay.
        """
        return self._start_call(timeout_s).send(requests.UsageRequest(prefix))

    def gc(
        self,
        *,
        all: bool = False,  # noqa: A002
        dry_run: bool = False,
        timeout_s: float | None = None,
    ) -> GcResult:
        """Free the space that nobody needs. Imported and pinned entries stay.

        Args:
            all: Free everything that may be evicted, along with its checkouts.
            dry_run: Only report what would be removed.

        Raises:
            NotPermitted: On a system-wide node, after freeing the caller's own files.
        """
        checkouts, request = self._open_checkouts(), requests.GcRequest(dry_run, all)
        result, refusal = collect_garbage(self._start_call(timeout_s), checkouts, request)
        if refusal is not None:
            raise refusal
        return result

    def status(self, *, timeout_s: float | None = None) -> StatusResult:
        """Describe the members, this node's disk and the transfers. This never starts a node."""
        self._check_not_on_node_thread()
        return collect_status(self._client.with_deadline(Deadline(timeout_s)))

    def members(self, *, timeout_s: float | None = None) -> tuple[MemberInfo, ...]:
        """List the members of the cluster."""
        return self._start_call(timeout_s).send(requests.MembersRequest()).members

    def _open_checkouts(self) -> CheckoutCache:
        return CheckoutCache(self._checkout_root)

    def _start_call(self, timeout_s: float | None) -> ControlClient:
        return self._connect(Deadline(timeout_s))

    def _connect(self, deadline: Deadline) -> ControlClient:
        """Return a client with `deadline`, starting the node first if necessary and allowed."""
        deadline.check("call the node")
        client = self._client.with_deadline(deadline)
        if client.is_aborted:
            raise NodeUnreachable("the request was cancelled")
        if not client.has_idle_connection():
            self._check_not_on_node_thread()
            announce = partial(print, file=sys.stderr)
            ensure_node_listening(client, start=self._start, announce=announce)
        return client

    def _check_not_on_node_thread(self) -> None:
        """Raise `UsageError` if this thread runs the node, because a call would deadlock."""
        # Another thread may be importing Trio. The attribute appears once its module is complete.
        lowlevel = getattr(sys.modules.get("trio"), "lowlevel", None)
        if lowlevel is None or not lowlevel.in_trio_run():
            return
        holder = find_lock_holder(self._home)
        if holder is not None and holder.pid == os.getpid() and holder.is_running_locally():
            raise UsageError(
                "cannot make a blocking call from the thread that runs the node",
                "use the AsyncCache that open_node() yields",
            )

    def _set_connection_pool(self, pool: ConnectionPool) -> None:
        self._pool = pool
        self._client = ControlClient(self._home, pool, consistent=self._consistent)

    def _clone(self) -> Self:
        """Return a copy that shares the connection pool but can be aborted independently.

        A copy serves one call, so it returns itself. Its `_abort_calls` must reach all of the call.
        """
        if self._is_clone:
            return self
        clone = object.__new__(type(self))  # `copy` would follow a subclass's way of pickling.
        vars(clone).update(vars(self))
        clone._is_clone = True
        clone._set_connection_pool(self._pool)
        return clone

    def _abort_calls(self) -> None:
        """Cancel calls in progress on other threads, and make later calls fail."""
        self._client.abort()


def _suggest_arguments(path: str, hosts: Sequence[str]) -> str:
    return f"pass path={path!r} and hosts={hosts or None!r}"


def _normalize_member_path(path: str | PurePath | None) -> str | None:
    """Normalize a path within a directory entry to the POSIX form that the node expects."""
    return None if path is None else str(PurePosixPath(path))
