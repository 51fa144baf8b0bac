"""The caller's part of `once` and `Cache.get_or_create`: create a name if nobody else does."""

import math
import os
import shutil
import tarfile
import tempfile
from collections.abc import Callable, Iterator
from contextlib import (
    AbstractContextManager,
    ExitStack,
    closing,
    contextmanager,
    nullcontext,
    suppress,
)
from pathlib import Path
from typing import BinaryIO

from msgspec import Struct
from msgspec.structs import replace

from gossipcache.client.commands.export.destination import check_destination
from gossipcache.client.commands.export.fetching import get_scratch_directory
from gossipcache.client.commands.export.streams import open_output_stream
from gossipcache.client.commands.import_.command import import_path
from gossipcache.client.transport.api import ControlClient
from gossipcache.client.transport.deadline import Deadline
from gossipcache.errors import (
    Conflict,
    EntryNotFound,
    GossipcacheError,
    IntegrityError,
    NodeUnreachable,
    QuorumLost,
    TimedOut,
    UnsupportedVersion,
    UsageError,
    from_os_error,
    use_basic_hints,
)
from gossipcache.files.reserved_names import STAGING_PREFIX, STAGING_SUFFIX
from gossipcache.files.scratch import register_scratch
from gossipcache.home.host import get_umask
from gossipcache.model.modes import derive_inner_mask, derive_mask, flatten_acl
from gossipcache.model.results import ImportResult, Progress, ProgressCallback
from gossipcache.requests import ClaimRequest, ImportRequest, StatRequest, TaskQuery
from gossipcache.system.disk import OsDisk
from gossipcache.system.os_errors import failed_call
from gossipcache.system.paths import is_dir
lazy from gossipcache.files.materialize import ContentFile, stage_file
lazy from gossipcache.files.output_options import FileAttributes, OutputOptions
lazy from gossipcache.files.scan import scan_tree
lazy from gossipcache.files.tree_update import TreeUpdate

MAX_ATTEMPTS = 3
MAX_STALL_S = 120.0
"""Allows for syncing a large output, which shows no progress."""
_SCRATCH_PREFIX = "gossipcache-once-"


class FileSlots(Struct, frozen=True):
    """Shares of the process's descriptors, for the steps that work on files.

    `create` and the wait for another creator take none, because they may depend on other calls.
    Each function waits for at most so many seconds.

    Attributes:
        hold_for_download: For content that the node has to download.
        hold_for_output: For what this call has created, or the node has. It waits for no download.
    """

    hold_for_download: Callable[[float], AbstractContextManager[object]] = nullcontext
    hold_for_output: Callable[[float], AbstractContextManager[object]] = nullcontext


UNLIMITED_SLOTS = FileSlots()


def get_or_create[R](
    client: ControlClient,
    request: ImportRequest,
    create: Callable[[Path], object],
    download: Callable[[], R],
    keep_private: Callable[[Path, str], R],
    *,
    on_progress: ProgressCallback | None,
    may_retry: bool = True,
    slots: FileSlots = UNLIMITED_SLOTS,
) -> tuple[R, ImportResult | None]:
    """Ensure that the name of `request` exists, and then call `download`.

    The deadline of `client` limits the waits for others. It does not count `create`, nor the import
    and the download of its output, or else every caller would create a large output again.

    With `may_retry`, start over if the content becomes unavailable during the download.

    If the name must not be replaced although its content is unavailable, nothing is imported.
    Instead, `keep_private` is given the output of `create` to move, and a warning. The same happens
    if the node or the schedulers stop answering during the import, or if the name is refused.

    Returns:
        The result of `download` or `keep_private`, and that of the import if this caller created
        the name.
    """
    assert request.cid is not None
    name, imported, attempts = TaskQuery(request.cid, request.tag), None, 0
    while True:
        with client.open_claim(ClaimRequest(name), on_progress) as claim:
            if not claim.exists:
                request = replace(request, if_digest=claim.if_digest)
                with _create_output(client, name, create) as path, _hold_output_slot(client, slots):
                    try:
                        imported = _import_output(client, replace(request, path=path), on_progress)
                    except (Conflict, QuorumLost, TimedOut, UnsupportedVersion) as error:
                        # The output may have taken hours.
                        warning = f"{error.message}, so this result is private"
                        return keep_private(path, warning), None
        if claim.warning:
            with _create_output(client, name, create) as path, _hold_output_slot(client, slots):
                return keep_private(path, claim.warning), None
        attempts += 1
        if imported is not None:
            # Our own result is on this machine, so only its waits for other processes count.
            with use_basic_hints(), client.deadline.pause():
                return download(), imported
        try:
            with use_basic_hints():
                return download(), None
        except NodeUnreachable, EntryNotFound:  # Its only holder has died, or it has expired.
            if not may_retry or attempts == MAX_ATTEMPTS:
                raise


@contextmanager
def _hold_output_slot(client: ControlClient, slots: FileSlots) -> Iterator[None]:
    """Hold a slot during the block. The deadline counts the block, but not the wait."""
    with ExitStack() as stack:
        with client.deadline.pause():
            stack.enter_context(slots.hold_for_output(math.inf))
        yield


@contextmanager
def _create_output(
    client: ControlClient, name: TaskQuery, create: Callable[[Path], object]
) -> Iterator[Path]:
    parent = get_scratch_directory()
    with (
        register_scratch(client.home, Path(parent, _SCRATCH_PREFIX)) as token,
        _create_temporary_directory(parent, f"{_SCRATCH_PREFIX}{token}") as directory,
    ):
        path = directory / "output"
        with client.deadline.pause():
            create(path)
        if not path.exists():
            raise GossipcacheError(
                f"cannot create {name.cid!r}: nothing was written to the output path",
                "have the function write to the path that it receives",
            )
        yield path


@contextmanager
def _create_temporary_directory(parent: str, prefix: str, suffix: str = "") -> Iterator[Path]:
    """Unlike `TemporaryDirectory`, this removes a tree of any depth."""
    directory = Path(tempfile.mkdtemp(suffix, prefix, parent))
    try:
        yield directory
    finally:
        OsDisk().remove(directory)


def _import_output(
    client: ControlClient, request: ImportRequest, on_progress: ProgressCallback | None
) -> ImportResult | None:
    """Import `request.path`, unless the name has become available, in which case all must use it.

    Raises `QuorumLost` if the name has to be replaced, because that cannot be provisional.
    Raises `Conflict` for a directory that would enclose other names.
    """
    # The condition alone would miss that the lost content was imported again meanwhile.
    if request.if_digest is not None and _is_available(client, request):
        return None
    try:
        with use_basic_hints(), client.deadline.pause():
            remaining_s = max(0.0, client.deadline.paused_s)
            if remaining_s < math.inf:
                request = replace(request, copies_timeout_s=remaining_s)
                on_progress = _limit_stall(max(remaining_s, MAX_STALL_S), on_progress)
            return import_path(client, request, on_progress)
    except Conflict:
        with suppress(QuorumLost, TimedOut):  # The download reports these.
            if not _is_available(client, request):
                raise
        return None


def _limit_stall(limit_s: float, report: ProgressCallback | None) -> ProgressCallback:
    """Extend `report` to raise `TimedOut` if the import stands still, as it does on a hung disk."""
    stall, latest = Deadline(limit_s), None

    def check(progress: Progress) -> None:
        nonlocal latest
        if progress != latest:
            latest = progress
            stall.restart()
        stall.check("advance the import")
        if report is not None:
            report(progress)

    return check


def _is_available(client: ControlClient, request: ImportRequest) -> bool:
    assert request.cid is not None
    try:
        client.send(StatRequest(TaskQuery(request.cid, request.tag)))
    except IntegrityError, NodeUnreachable, EntryNotFound:
        return False
    return True


def save_private_result(output: Path, target: str, *, overwrite: bool) -> None:
    """Move `output` to `target`, or write it there if that is a stream, as `export` would."""
    try:
        stream = open_output_stream(target, overwrite=overwrite)
        if stream is not None:
            with open(stream, "wb") as file:
                _write_to_stream(output, file)
            return
        check_destination(target, overwrite=overwrite)
        is_existing_directory = is_dir(target)
        if is_existing_directory and not is_dir(output):
            raise UsageError(
                f"cannot write to {target}: it is a directory", "name the file to write"
            )
        if is_existing_directory and os.listdir(target) and not overwrite:
            raise Conflict(
                f"{target} is not empty", "add `overwrite=True`, or choose a different path"
            )
        # Staging on the target's file system makes each file appear at once.
        parent = target if is_existing_directory else os.path.dirname(target)
        with _create_temporary_directory(parent, STAGING_PREFIX, STAGING_SUFFIX) as directory:
            staged = directory / "output"
            move_output(output, staged)
            if is_existing_directory:
                _merge_directory(staged, Path(target))
            else:
                staged.replace(target)
    except BrokenPipeError:
        raise
    except failed_call() as error:
        raise from_os_error(error) from error


def move_output(output: Path, target: Path) -> None:
    """Move `output` to the new path `target`. If it is a symlink, copy what it points to."""
    if not output.is_symlink():
        shutil.move(output, target)
    elif is_dir(output):
        shutil.copytree(output, target, symlinks=True)
    else:
        shutil.copy2(output, target)  # Unlike `copy`, this keeps an ACL with its mode.


def _write_to_stream(output: Path, file: BinaryIO) -> None:
    if is_dir(output):
        disk = OsDisk()
        root_mask = derive_mask(output.stat().st_mode, disk.read_acl(output), is_directory=True)

        def close_member(member: tarfile.TarInfo) -> tarfile.TarInfo:
            """Make up for the root and the ACLs, which the archive lacks."""
            if not member.issym():
                member.mode = flatten_acl(member.mode, disk.read_acl(output / member.name))
                member.mode &= ~derive_inner_mask(root_mask)
            return member

        with tarfile.open(fileobj=file, mode="w|") as archive:
            for entry in sorted(output.iterdir()):
                archive.add(entry, entry.name, filter=close_member)
    else:
        with output.open("rb") as source:
            shutil.copyfileobj(source, file)


def _merge_directory(source: Path, target: Path) -> None:
    """Add the entries of `source`, which is on the same disk, to the existing `target`."""
    disk, options = OsDisk(), OutputOptions(get_umask(), overwrite=True)
    tree, token = scan_tree(disk, source, follow_links=False), os.urandom(8).hex()
    listing = tree.draft_listing
    with closing(TreeUpdate(disk, target, (), listing, options, token=token, known=None)) as update:
        for entry in listing.files():
            parts, attributes = update.locate(entry.path), FileAttributes.from_entry(entry)
            with closing(disk.open(tree.entries[entry.path].path, "read")) as file:
                content = ContentFile(file, entry.size, is_temporary=True)
                stage_file(update.output.staged, parts, content, attributes, link=False)
        update.commit()
        update.finish()
