"""Copy the entries of a folder to other nodes."""

import time
from functools import partial
from itertools import product

from msgspec.structs import replace

from gossipcache.client.commands.batches import pack_batches
from gossipcache.client.commands.folder_listing import Folder
from gossipcache.client.transport.api import ControlClient
from gossipcache.model.folder_results import FolderPushResult
from gossipcache.model.results import Progress, ProgressCallback, PushedCopy
from gossipcache.requests import BatchPushRequest, PushRequest


def push_folder(
    client: ControlClient,
    folder: Folder,
    request: PushRequest,
    on_progress: ProgressCallback | None = None,
) -> FolderPushResult:
    """Push a batch at a time. A node that misses a file is `missing`, and gets no further batch.

    A full node evicts the first files to take the last, so every batch is checked at the end.
    """
    started = time.monotonic()
    copies: dict[str, PushedCopy] = {}
    warnings: dict[str, None] = {}
    targets = request.to

    def report(done_bytes: int, batch_bytes: int, event: Progress) -> None:
        # The node counts the bytes of all targets, and we count the folder once.
        done_bytes += batch_bytes * event.done_bytes // max(event.total_bytes, 1)
        if on_progress is not None:
            on_progress(replace(event, done_bytes=done_bytes, total_bytes=folder.size))

    pushed_bytes = 0
    passes = (False,) if request.no_wait else (False, True)
    entries = folder.files or folder.entries  # The result needs one batch to name the targets.
    for is_check, batch in product(passes, pack_batches(entries, lambda _: 0)):
        if copies and client.deadline.remaining_s <= 0:
            for node in targets:
                copies[node] = replace(copies[node], state="missing", cause="no time was left")
            break
        batch_bytes = sum(entry.size for entry in batch)
        names = tuple(entry.name for entry in batch)
        push = BatchPushRequest(names, targets, folder.task.tag, request.no_wait, is_check=is_check)
        result = client.send(push, None if is_check else partial(report, pushed_bytes, batch_bytes))
        pushed_bytes += batch_bytes
        warnings |= dict.fromkeys(result.warnings)
        copies |= {copy.node: copy for copy in result.copies}
        # By id, because a node that joins later would lack the earlier batches.
        targets = tuple(copy.node for copy in result.copies if copy.state != "missing")
        if not targets:
            break
    return FolderPushResult(
        name=folder.task.cid,
        tag=folder.task.tag,
        size=folder.size,
        seconds=time.monotonic() - started,
        copies=tuple(copies.values()),
        warnings=tuple(warnings),
    )
