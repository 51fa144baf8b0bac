"""Tell an `OSError` that the caller's own code has raised from a failed system call of ours.

The caller's code runs inside a call as a callback, or at any point as a signal handler. Its
exceptions must reach the caller as they are.
"""

from gossipcache.errors import GossipcacheError, from_os_error
from gossipcache.model.results import Progress, ProgressCallback

_NOTE = "raised by the `progress` callback"


def mark_errors(callback: ProgressCallback | None) -> ProgressCallback | None:
    """Wrap `callback`, so that `raise_if_callers` recognizes its errors."""
    if callback is None:
        return None

    def report(progress: Progress) -> None:
        try:
            callback(progress)
        except OSError as error:
            error.add_note(_NOTE)
            raise

    return report


def raise_if_callers(error: OSError) -> None:
    """Raise `error` again if it is the caller's own."""
    # A failed system call has an errno, unless `shutil` has merged several.
    is_from_handler = error.errno is None and type(error).__module__ != "shutil"
    if is_from_handler or _NOTE in getattr(error, "__notes__", ()):
        raise error


def convert_os_error(error: OSError) -> GossipcacheError:
    """Return `from_os_error(error)`, or raise `error` again if it is the caller's own."""
    raise_if_callers(error)
    return from_os_error(error)
