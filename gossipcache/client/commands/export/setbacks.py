"""Why an attempt at an export has ended, if another may succeed. Only `update` recovers."""

import errno
from collections.abc import Iterator
from contextlib import contextmanager

from gossipcache.errors import IntegrityError
from gossipcache.model.results import FetchResult
from gossipcache.system.os_errors import failed_call


class Setback(Exception):
    """The attempt has placed no file, and its comparison is void."""


class OldFilesRemoved(Setback):
    """`remove_first` has made room."""


class NoRoomToFetch(Setback):
    """The store is full, or an output that keeps none of its files would not fit beside it."""


class CorruptCopy(Setback):
    """Content that the node had not verified has caused `error`."""

    def __init__(self, error: IntegrityError | OSError) -> None:
        super().__init__(error)
        self.error = error


@contextmanager
def detect_corrupt_copy(result: FetchResult) -> Iterator[None]:
    """Raise `CorruptCopy` for an error that a fetch may avoid by verifying the content first."""
    try:
        yield
    except (IntegrityError, failed_call()) as error:
        is_damage = isinstance(error, IntegrityError) or error.errno == errno.EIO
        was_verified = result.is_verified and not result.needs_check
        if is_damage and not was_verified:
            raise CorruptCopy(error) from error
        raise
