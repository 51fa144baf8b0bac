"""Delete the tasks whose names start with a prefix, optionally sparing the newest ones."""

from __future__ import annotations

from contextlib import suppress

from gossipcache.client.checkouts.cache import CheckoutCache
from gossipcache.client.commands.batches import run_remaining
from gossipcache.client.commands.folder_listing import require_complete
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import (
    Conflict,
    EntryNotFound,
    GossipcacheError,
    PartialFailure,
    UsageError,
    from_code,
)
from gossipcache.model.ids import is_sha256_cid
from gossipcache.model.results import ClusterEntry, PrefixDeleteResult
from gossipcache.requests import (
    MAX_BATCH_ENTRIES,
    ConfirmDeletionRequest,
    DeleteRequest,
    ResolveRequest,
    TaskQuery,
)


def plan_deletion(client: ControlClient, prefix: str, keep_last: int) -> PrefixDeleteResult:
    """Return the result of a dry run."""
    if not prefix:  # Most likely an unset variable.
        raise UsageError("invalid prefix: ''", "pass the start of the names to delete")
    if keep_last < 0:
        raise UsageError(f"invalid number of entries to keep: {keep_last}", "pass 0 or more")
    listing = client.list_cluster_tasks(prefix)
    tasks = sorted(require_complete(listing, prefix), key=lambda task: task.last_change)
    # An image that was pushed by its digest is no version of a tag, so it must not displace one.
    versions = [task for task in tasks if not _is_image_by_digest(task)]
    newest = list(dict.fromkeys(_identify_unit(task, prefix) for task in reversed(versions)))
    kept_units = set(newest[:keep_last])
    if keep_last:
        kept_units.update(
            _identify_unit(task, prefix) for task in filter(_is_image_by_digest, tasks)
        )
    deleted = tuple(task for task in tasks if _identify_unit(task, prefix) not in kept_units)
    kept = tuple(task for task in tasks if _identify_unit(task, prefix) in kept_units)
    return PrefixDeleteResult(deleted, kept, dry_run=True, degraded=listing.degraded)


def _is_image_by_digest(task: ClusterEntry) -> bool:
    return task.kind == "index" and is_sha256_cid(task.tag)


def _identify_unit(task: ClusterEntry, prefix: str) -> tuple[str, str]:
    """Return what `keep_last` counts `task` as: its folder that `prefix` selects, or itself.

    A folder is as new as its newest entry, so the `keep_last` newest entries always stay.
    """
    end = task.name.find("/", len(prefix))
    return (task.name, task.tag) if end < 0 else (task.name[: end + 1], "")


def run_deletion(
    client: ControlClient, plan: PrefixDeleteResult, checkouts: CheckoutCache, timeout_s: float
) -> tuple[PrefixDeleteResult, GossipcacheError | None]:
    """Carry out `plan`, continuing after failures, and return the result and their summary.

    The holders confirm only at the end, because one that is asleep could use up the deadline.
    """

    def delete(task: ClusterEntry) -> list[str]:
        """Delete a task, and return the nodes that have yet to drop their copies."""
        query, others = TaskQuery(task.name, task.tag), []
        # A condition needs a quorum. Without one, we can only look again just before we delete.
        version = None if plan.degraded else task.version
        request = DeleteRequest(query, timeout_s=timeout_s, record_version=version, no_wait=True)
        with suppress(EntryNotFound):  # Another client, such as another rank, was faster.
            if plan.degraded and client.send(ResolveRequest(query)).digest != task.digest:
                raise Conflict(f"cannot delete {task.name!r}: it was replaced")
            outcome = client.send(request)
            if outcome.record_copies:  # No other node applies a provisional deletion.
                others = [copy.node for copy in outcome.copies if not copy.dropped]
        checkouts.remove_task(query)
        return others

    deleted, kept = list[ClusterEntry](), list(plan.kept)
    errors: dict[tuple[str, str], GossipcacheError] = {}
    holders: set[str] = set()
    outcomes = run_remaining(client, plan.deleted, {}, delete)
    for task, outcome in zip(plan.deleted, outcomes, strict=True):
        if isinstance(outcome, Conflict):  # It was written to after we listed it.
            kept.append(task)
        elif isinstance(outcome, GossipcacheError):
            errors[task.name, task.tag] = outcome
        else:
            deleted.append(task)
            holders.update(outcome)
    checkouts.remove_folders({task.entry_id for task in deleted})
    result = PrefixDeleteResult(
        tuple(deleted),
        tuple(kept),
        dry_run=False,
        degraded=plan.degraded,
        pending=_confirm(client, deleted, holders, timeout_s),
    )
    if not errors:
        return result, None
    first = next(iter(errors.values()))
    message = f"cannot delete {len(errors)} of {len(plan.deleted)} entries: {first.message}"
    if result.deleted:
        return result, PartialFailure(message, first.hint, failures=errors, result=result)
    return result, from_code(first.code, message, first.hint)


def _confirm(
    client: ControlClient, deleted: list[ClusterEntry], holders: set[str], timeout_s: float
) -> tuple[str, ...]:
    """Wait for `holders` to drop their copies, and return those that have not."""
    confirmed = holders
    for start in range(0, len(deleted), MAX_BATCH_ENTRIES):
        entry_ids = tuple(task.entry_id for task in deleted[start : start + MAX_BATCH_ENTRIES])
        request = ConfirmDeletionRequest(entry_ids, tuple(confirmed), timeout_s)
        try:
            confirmed = confirmed.difference(client.send(request))
        except GossipcacheError:  # The deletions stand, and the holders will learn of them.
            return tuple(sorted(holders))
    return tuple(sorted(holders - confirmed))
