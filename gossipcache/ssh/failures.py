"""Report the hosts on which a command has failed."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Protocol

from gossipcache.errors import (
    GossipcacheError,
    InternalError,
    PartialFailure,
    from_code,
    is_thread_limit,
    make_thread_limit_error,
    normalize_error,
)
from gossipcache.model.results import ErrorReport, HostStatus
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
        if any(map(is_thread_limit, errors)):
            raise make_thread_limit_error() from None
        if len(errors) == 1 or all(isinstance(item, GossipcacheError | OSError) for item in errors):
            raise errors[0] from None
        raise


class HostOutcome(Protocol):
    """The final status of a host, in `send` or `cluster add`."""

    @property
    def host(self) -> str: ...

    @property
    def error(self) -> ErrorReport | None: ...


def raise_failures(
    action: str,
    statuses: Sequence[HostOutcome],
    file_errors: Mapping[str, GossipcacheError] | None = None,
) -> None:
    """Raise an error for the first host that has failed, if any has. A bug takes precedence.

    Args:
        action: Completes the message "cannot ACTION 1 of 4 hosts".
        statuses: The outcome on each host.
        file_errors: The `failures` of a `PartialFailure`.

    Raises:
        InternalError: A host has hit a bug.
        PartialFailure: Some hosts have failed.
        GossipcacheError: All have failed. The class is that of the first one's error.
    """
    failed = [(status.host, status.error) for status in statuses if status.error is not None]
    if not failed:
        return
    bugs = [(host, error) for host, error in failed if error.code == InternalError.code]
    host, error = (bugs or failed)[0]
    count = f"{len(failed)} of {format_count(len(statuses), 'host')}"
    message = f"cannot {action} {count}: {host}: {error.message}"
    is_partial = len(failed) < len(statuses) or error.code == PartialFailure.code
    if is_partial and not bugs:
        sent = [status for status in statuses if isinstance(status, HostStatus)]
        raise PartialFailure(message, error.hint, statuses=sent, failures=file_errors)
    raise from_code(error.code, message, error.hint)
