"""Report the hosts on which a command has failed."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from gossipcache.errors import GossipcacheError, PartialFailure, from_code, normalize_error
from gossipcache.model.results import ErrorReport
from gossipcache.model.units import format_count
from gossipcache.system.concurrency import leaf_exceptions


def describe_failure(exception: GossipcacheError | OSError) -> ErrorReport:
    """Return the form in which a host's status holds its error."""
    error = normalize_error(exception)
    return ErrorReport(error.code, error.message, error.hint)


@contextmanager
def raise_first_failure() -> Iterator[None]:
    """Raise only the first of a nursery's errors, since several tasks often fail for one cause."""
    try:
        yield
    except BaseExceptionGroup as group:
        errors = leaf_exceptions(group)
        if len(errors) == 1 or all(isinstance(item, GossipcacheError | OSError) for item in errors):
            raise errors[0] from None
        raise


def raise_failures(action: str, outcomes: Sequence[tuple[str, ErrorReport | None]]) -> None:
    """Raise an error for the first host that has failed, if any has.

    Args:
        action: Completes the message "cannot ACTION 1 of 4 hosts".
        outcomes: The name of each host, and its error.

    Raises:
        PartialFailure: Some hosts have failed.
        GossipcacheError: All have failed. The class is that of the first one's error.
    """
    failures = [(host, error) for host, error in outcomes if error is not None]
    if not failures:
        return
    host, error = failures[0]
    code = error.code if len(failures) == len(outcomes) else PartialFailure.code
    count = f"{len(failures)} of {format_count(len(outcomes), 'host')}"
    raise from_code(code, f"cannot {action} {count}: {host}: {error.message}", error.hint)
