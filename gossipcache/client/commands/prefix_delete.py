"""Delete the tasks whose names start with a prefix, optionally sparing the newest ones."""

from collections.abc import Sequence

from gossipcache.client.checkouts.cache import CheckoutCache
from gossipcache.client.commands.batches import (
    list_outcomes,
    pack_batches,
    run_concurrently,
    run_remaining,
)
from gossipcache.client.commands.folder_listing import require_complete
from gossipcache.client.commands.retention import select_kept
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import (
    Conflict,
    EntryNotFound,
    GossipcacheError,
    PartialFailure,
    UsageError,
    from_code,
)
from gossipcache.model.results import ClusterEntry, DeleteResult, PrefixDeleteResult
from gossipcache.requests import (
    MAX_BATCH_ENTRIES,
    BatchDeleteRequest,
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
    spared = select_kept(client, tasks, prefix, keep_last)
    deleted = tuple(task for task in tasks if task not in spared)
    kept = tuple(task for task in tasks if task in spared)
    return PrefixDeleteResult(deleted, kept, dry_run=True, degraded=listing.degraded)


def run_deletion(
    client: ControlClient, plan: PrefixDeleteResult, checkouts: CheckoutCache, timeout_s: float
) -> tuple[PrefixDeleteResult, GossipcacheError | None]:
    """Carry out `plan`, continuing after failures, and return the result and their summary.

    The holders confirm only at the end, because one that is asleep could use up the deadline.
    """
    deleted, kept = list[ClusterEntry](), list(plan.kept)
    errors: dict[tuple[str, str], GossipcacheError] = {}
    holders: set[str] = set()
    outcomes = _delete_listed(client, plan, checkouts, timeout_s)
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


def _delete_listed(
    client: ControlClient, plan: PrefixDeleteResult, checkouts: CheckoutCache, timeout_s: float
) -> list[list[str] | GossipcacheError]:
    """Delete the tasks, and return for each the nodes that have yet to drop their copies."""
    tasks = plan.deleted
    outcomes: dict[int, list[str] | GossipcacheError] = {}

    def settle(task: ClusterEntry, outcome: DeleteResult | GossipcacheError) -> list[str]:
        others = []
        if isinstance(outcome, DeleteResult):
            if outcome.record_copies:  # No other node applies a provisional deletion.
                others = [copy.node for copy in outcome.copies if not copy.dropped]
        elif not isinstance(outcome, EntryNotFound):  # Another client, such as a rank, was faster.
            raise outcome
        checkouts.remove_task(TaskQuery(task.name, task.tag))
        return others

    def delete_batch(indexes: list[int]) -> None:
        replies = _send_batch(client, [tasks[index] for index in indexes], timeout_s)
        for index, reply in zip(indexes, replies, strict=True):
            try:
                outcomes[index] = settle(tasks[index], reply)
            except GossipcacheError as error:
                outcomes[index] = error

    def delete_without_quorum(task: ClusterEntry) -> list[str]:
        # A condition needs a quorum. Without one, we can only look again just before we delete.
        query = TaskQuery(task.name, task.tag)
        try:
            if client.send(ResolveRequest(query)).digest != task.digest:
                raise Conflict(f"cannot delete {task.name!r}: it was replaced")
            result = client.send(DeleteRequest(query, timeout_s=timeout_s, no_wait=True))
        except EntryNotFound as error:
            return settle(task, error)
        return settle(task, result)

    if plan.degraded:
        return run_remaining(client, tasks, {}, delete_without_quorum)
    # The names of a batch share its timeout, so batches must not compete for the node.
    run_concurrently(client, delete_batch, pack_batches(range(len(tasks)), lambda _: 0), limit=1)
    return list_outcomes(outcomes, len(tasks))


def _send_batch(
    client: ControlClient, tasks: Sequence[ClusterEntry], timeout_s: float
) -> list[DeleteResult | GossipcacheError]:
    """Delete the listed version of each task, and return the outcomes in order."""
    entries = [
        (DeleteRequest(TaskQuery(task.name, task.tag), record_version=task.version), None)
        for task in tasks
    ]
    replies: dict[int, DeleteResult | GossipcacheError] = {}
    try:
        lines = client.run_batch(BatchDeleteRequest(timeout_s), entries)
        replies.update((position, outcome) for position, outcome, _ in lines)
    except GossipcacheError as error:
        return [replies.get(position, error) for position in range(len(tasks))]
    return [replies[position] for position in range(len(tasks))]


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
