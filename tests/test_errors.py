"""Tests for the exception hierarchy."""

from typing import assert_type

from gossipcache import HostStatus, PrefixDeleteResult
from gossipcache.errors import (
    EntryNotFound,
    GossipcacheError,
    NotFound,
    PartialFailure,
    UsageError,
    from_code,
)


def test_from_code_returns_task_not_found_for_shared_code() -> None:
    error = from_code(NotFound.code, "missing")
    assert type(error) is EntryNotFound
    assert error.exit_code == NotFound.exit_code == 3


def test_from_code_ignores_subclass_that_inherits_code() -> None:
    class Derived(UsageError):
        pass

    assert type(from_code(Derived.code, "invalid")) is UsageError


def test_from_code_returns_base_class_when_code_is_unknown() -> None:
    assert type(from_code("no_such_code", "failed")) is GossipcacheError


def test_partial_failure_has_typed_details() -> None:
    """It is mypy that checks the types."""
    error = from_code("partial", "cannot send model to 1 of 2 hosts")
    assert isinstance(error, PartialFailure)
    assert assert_type(error.statuses, tuple[HostStatus, ...]) == ()
    assert assert_type(error.failures, dict[str | tuple[str, str], GossipcacheError]) == {}
    assert assert_type(error.result, PrefixDeleteResult | None) is None
