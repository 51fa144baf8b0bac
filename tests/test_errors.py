"""Tests for the exception hierarchy."""

from gossipcache.errors import EntryNotFound, GossipcacheError, NotFound, UsageError, from_code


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
