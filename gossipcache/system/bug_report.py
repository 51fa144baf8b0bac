"""Describe an unexpected exception well enough to find its cause."""

from traceback import walk_tb

from gossipcache.errors import (
    GossipcacheError,
    InstallationChanged,
    InternalError,
    is_thread_limit,
    make_thread_limit_error,
    normalize_error,
)
from gossipcache.system.build import format_build, has_installation_changed

MAX_FRAMES = 6
MAX_DETAIL_CHARS = 200


def convert_exception(error: BaseException, *, is_for_owner: bool = True) -> GossipcacheError:
    """Return the error to report for any exception. In a group, a bug takes precedence.

    The report of a bug is in the message, because hints do not travel between nodes.

    Args:
        is_for_owner: Whether the reader may see the text of a bug's exception. It can hold any
            value, whereas the frames only name our source code.
    """
    if isinstance(error, BaseExceptionGroup):
        errors = [convert_exception(item, is_for_owner=is_for_owner) for item in error.exceptions]
        bugs = [item for item in errors if isinstance(item, InternalError)]
        return (bugs or errors)[0]
    if isinstance(error, GossipcacheError | OSError):
        return normalize_error(error)
    if is_thread_limit(error):
        return make_thread_limit_error()
    if has_installation_changed():  # A lazy import has probably failed, or loaded other code.
        return InstallationChanged(
            "cannot continue: gossipcache was removed or replaced while it was running"
        )
    cause = type(error).__name__
    if is_for_owner:
        cause += f": {str(error)[:MAX_DETAIL_CHARS]}"
    return InternalError(f"internal error: {cause}; in {format_build()} at {_format_frames(error)}")


def _format_frames(error: BaseException) -> str:
    """Return the innermost frames, with the most recent call last."""
    places = []
    for frame, line_number in walk_tb(error.__traceback__):
        module = frame.f_globals.get("__name__")
        places.append(f"{module}:{frame.f_code.co_qualname}:{line_number}")
    return " > ".join(places[-MAX_FRAMES:])
