"""Delete the tasks whose names start with a prefix, optionally sparing the newest ones."""

from __future__ import annotations

from contextlib import suppress

from gossipcache.client.api import ControlClient
from gossipcache.client.checkout_cache import CheckoutCache
from gossipcache.errors import (
    Conflict,
    EntryNotFound,
    GossipcacheError,
    PartialFailure,
    TimedOut,
    UsageError,
    from_code,
)
from gossipcache.model.results import ClusterEntry, ClusterTasks, PrefixDeleteResult
from gossipcache.requests import DeleteRequest, ResolveRequest, TaskQuery


def require_complete(listing: ClusterTasks, prefix: str) -> tuple[ClusterEntry, ...]:
    """Return the tasks under `prefix`, or raise `TimedOut` if a scheduler did not respond."""
    if listing.silent:
        names = ", ".join(node.name for node in listing.silent)
        raise TimedOut(
            f"cannot list {prefix!r}: no response from schedulers {names}",
            "run 'gossipcache members' to check their state, then try again",
        )
    return listing.entries


def plan_deletion(client: ControlClient, prefix: str, keep_last: int) -> PrefixDeleteResult:
    """Return the result of a dry run."""
    if not prefix:  # Most likely an unset variable.
        raise UsageError("invalid prefix: ''", "pass the start of the names to delete")
    if keep_last < 0:
        raise UsageError(f"invalid number of entries to keep: {keep_last}", "pass 0 or more")
    listing = client.list_cluster_tasks(prefix)
    tasks = sorted(require_complete(listing, prefix), key=lambda task: task.last_change)
    split = max(0, len(tasks) - keep_last)
    return PrefixDeleteResult(
        tuple(tasks[:split]), tuple(tasks[split:]), dry_run=True, degraded=listing.degraded
    )


def run_deletion(
    client: ControlClient, plan: PrefixDeleteResult, checkouts: CheckoutCache, timeout_s: float
) -> tuple[PrefixDeleteResult, GossipcacheError | None]:
    """Carry out `plan`, continuing after failures, and return the result and their summary."""
    deleted, kept = list[ClusterEntry](), list(plan.kept)
    errors: dict[tuple[str, str], GossipcacheError] = {}
    pending: set[str] = set()
    for task in plan.deleted:
        query = TaskQuery(task.name, task.tag)
        # A condition needs a quorum. Without one, we can only look again just before we delete.
        version = None if plan.degraded else task.version
        request = DeleteRequest(query, timeout_s=timeout_s, record_version=version)
        try:
            with suppress(EntryNotFound):  # Another client, such as another rank, was faster.
                if plan.degraded and client.send(ResolveRequest(query)).digest != task.digest:
                    kept.append(task)
                    continue
                outcome = client.send(request)
                if outcome.record_copies:  # No other node applies a provisional deletion.
                    pending.update(copy.node for copy in outcome.copies if not copy.dropped)
        except Conflict:  # It was written to after we listed it.
            kept.append(task)
        except GossipcacheError as error:
            errors[task.name, task.tag] = error
        else:
            deleted.append(task)
            checkouts.remove_task(query)
    result = PrefixDeleteResult(
        tuple(deleted),
        tuple(kept),
        dry_run=False,
        degraded=plan.degraded,
        pending=tuple(sorted(pending)),
    )
    if not errors:
        return result, None
    first = next(iter(errors.values()))
    message = f"cannot delete {len(errors)} of {len(plan.deleted)} entries: {first.message}"
    if result.deleted:
        return result, PartialFailure(message, first.hint, failures=errors, result=result)
    return result, from_code(first.code, message, first.hint)
