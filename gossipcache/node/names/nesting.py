"""Keep names out of directories, where they would hide the directory's own files.

A reader takes `model/config.json` for a name first, and only then for a path inside `model`. If
both existed, the file would differ from that in the directory, in all of its later versions too.

The two names have separate records, so nothing can check both and write one in a single step. Two
concurrent writes, or the two sides of a split, can still create such a pair. The next version of
the directory is then refused, and `doctor` lists the pair.
"""

from collections.abc import Mapping

from gossipcache.dht.records.client import RecordClient
from gossipcache.dht.records.reads import RecordRead, require_reachable
from gossipcache.errors import Conflict
from gossipcache.model.hints import format_command
from gossipcache.model.ids import (
    MAX_CID_BYTES,
    TaskId,
    derive_task_id,
    format_task_name,
    is_internal,
    list_parent_names,
)


def list_parent_ids(cid: str, tag: str) -> list[TaskId]:
    """Return the tasks that would enclose a name if they were directories."""
    if is_internal(cid):
        return []
    return [derive_task_id(parent, tag) for parent in list_parent_names(cid)]


def check_outside_directories(
    cid: str, tag: str, reads: Mapping[TaskId, RecordRead], now_s: float
) -> None:
    """Raise `Conflict` if a directory encloses a name, given the reads of `list_parent_ids`.

    Raises `TimedOut` if one of the reads has failed.
    """
    for task_id in list_parent_ids(cid, tag):
        parent = require_reachable(reads[task_id]).get_live_manifest(now_s)
        if parent is not None and parent.manifest.kind == "tree":
            directory = parent.manifest.cid
            options = "`spread=True` and `replace=True`, which stores only what is new"
            advice = f" with {options}" if parent.manifest.is_spread else ""
            raise Conflict(
                f"cannot create {format_task_name(cid, tag)}: it is inside the imported directory"
                f" {directory!r}",
                f"choose a name that does not start with {directory + '/'!r}, or import a new"
                f" version of the whole directory{advice}",
            )


async def check_no_names_inside(records: RecordClient, cid: str, tag: str) -> None:
    """Raise `Conflict` if a directory with this name would enclose another name.

    Without a quorum this sees only the names within reach, like the write that follows.
    """
    prefix, after = f"{cid}/", None
    if is_internal(cid) or len(prefix.encode()) >= MAX_CID_BYTES:
        return
    while True:
        page = await records.list_tasks(prefix, after)
        for name in (task.name for task in page.tasks):
            if name.tag == tag and cid in list_parent_names(name.cid):
                raise Conflict(
                    f"cannot publish the directory {format_task_name(cid, tag)}: the name"
                    f" {name.cid!r} is inside it",
                    "choose another name, or first move or delete the names that"
                    f" {format_command('ls', prefix)} lists, as with"
                    f" {format_command('mv', prefix, f'{cid}-old/', tag=tag)}",
                )
        if page.until is None:
            return
        after = page.until
