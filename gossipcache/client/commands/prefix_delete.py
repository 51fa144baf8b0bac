"""Delete listed entries, such as those under a prefix that are not among its newest."""

from collections.abc import Callable, Sequence
from functools import partial

from gossipcache.client.checkouts.cache import CheckoutCache
from gossipcache.client.commands.batches import (
    list_outcomes,
    pack_batches,
    run_concurrently,
    run_remaining,
)
from gossipcache.client.commands.name_lookup import check_not_in_directory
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
from gossipcache.model.write_order import (
    describe_entry,
    find_last_files,
    get_folder,
    has_completion_name,
    iter_folders,
    plan_stages,
)
from gossipcache.requests import (
    DELETE_TIMEOUT_S,
    MAX_BATCH_ENTRIES,
    BatchDeleteRequest,
    ConfirmDeletionRequest,
    DeleteRequest,
    ResolveRequest,
    TaskQuery,
)
lazy from gossipcache.client.commands.retention import select_pruned

_Outcome = list[str] | GossipcacheError
"""The nodes that have yet to drop their copies of a deleted entry, or why it has stayed."""


def plan_deletion(client: ControlClient, prefix: str, keep_last: int) -> PrefixDeleteResult:
    """Return the result of a dry run."""
    if not prefix:  # Most likely an unset variable.
        raise UsageError("invalid prefix: ''", "pass the start of the names to delete")
    if keep_last < 0:
        raise UsageError(f"invalid number of entries to keep: {keep_last}", "pass 0 or more")
    listing = client.list_cluster_tasks(prefix, strict=True)
    if not listing.entries:
        check_not_in_directory(client, prefix)
    tasks = sorted(listing.entries, key=lambda task: task.last_change)
    selected, warnings = set(tasks), tuple[str, ...]()
    if keep_last:
        selected, warnings = select_pruned(client, tasks, prefix, keep_last)
    deleted = tuple(task for task in tasks if task in selected)
    kept = tuple(task for task in tasks if task not in selected)
    return PrefixDeleteResult(
        deleted, kept, dry_run=True, degraded=listing.degraded, warnings=warnings
    )


def run_deletion(
    client: ControlClient,
    plan: PrefixDeleteResult,
    checkouts: CheckoutCache,
    timeout_s: float = DELETE_TIMEOUT_S,
    *,
    is_strict: bool = False,
) -> tuple[PrefixDeleteResult, GossipcacheError | None]:
    """Carry out `plan`, continuing after failures, and return the result and their summary.

    The holders confirm only at the end, because one that is asleep could use up the deadline.
    For `is_strict`, see `DeleteRequest`.
    """
    deleted, kept = list[ClusterEntry](), list(plan.kept)
    errors: dict[tuple[str, str], GossipcacheError] = {}
    holders: set[str] = set()
    delete = partial(_delete_listed, client, plan, checkouts, timeout_s, is_strict=is_strict)
    outcomes = _delete_in_order(plan.deleted, delete)
    for task in plan.deleted:
        outcome = outcomes[task]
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
        warnings=plan.warnings,
    )
    if not errors:
        return result, None
    first = next(iter(errors.values()))
    message = f"cannot delete {len(errors)} of {len(plan.deleted)} entries: {first.message}"
    if result.deleted:
        return result, PartialFailure(message, first.hint, failures=errors, result=result)
    return result, from_code(first.code, message, first.hint)


def delete_entries(
    client: ControlClient,
    plan: PrefixDeleteResult,
    checkouts: CheckoutCache,
    timeout_s: float = DELETE_TIMEOUT_S,
    *,
    is_strict: bool = False,
) -> PrefixDeleteResult:
    """Like `run_deletion`, but raise the summary of the failures."""
    result, error = run_deletion(client, plan, checkouts, timeout_s, is_strict=is_strict)
    if error is not None:
        raise error
    return result


def _delete_in_order(
    entries: Sequence[ClusterEntry], delete: Callable[[list[ClusterEntry]], list[_Outcome]]
) -> dict[ClusterEntry, _Outcome]:
    """Delete the last file of each folder first. If that stays, so do the files beside it."""
    last_files = find_last_files((entry.last_change, entry.name) for entry in entries)
    outcomes: dict[ClusterEntry, _Outcome] = {}
    spared: dict[tuple[str, str], GossipcacheError] = {}
    for stage in reversed(plan_stages(entries, describe_entry)):
        for entry in stage:
            folders = ((folder, entry.tag) for folder in iter_folders(entry.name))
            if key := next(filter(spared.__contains__, folders), None):
                outcomes[entry] = spared[key]
        due = [entry for entry in stage if entry not in outcomes]
        for entry, outcome in zip(due, delete(due), strict=True):
            outcomes[entry] = outcome
            if entry.name in last_files and _spares_folder(entry, outcome):
                assert isinstance(outcome, GossipcacheError)
                spared[get_folder(entry.name), entry.tag] = outcome
    return outcomes


def _spares_folder(last_file: ClusterEntry, outcome: _Outcome) -> bool:
    if "/" not in last_file.name:  # The names at the top have nothing to do with each other.
        return False
    if isinstance(outcome, Conflict):  # A log is written again and again, and vouches for nothing.
        return has_completion_name(last_file.name)
    return isinstance(outcome, GossipcacheError)


def _delete_listed(
    client: ControlClient,
    plan: PrefixDeleteResult,
    checkouts: CheckoutCache,
    timeout_s: float,
    tasks: Sequence[ClusterEntry],
    *,
    is_strict: bool,
) -> list[_Outcome]:
    """Delete some `tasks` of `plan`, and return their outcomes in order."""
    outcomes: dict[int, _Outcome] = {}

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
            result = client.send(
                DeleteRequest(query, timeout_s=timeout_s, no_wait=True, strict=is_strict)
            )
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
        replies.update(client.run_batch(BatchDeleteRequest(timeout_s), entries))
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
