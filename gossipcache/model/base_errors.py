"""The exceptions that the model itself needs. Other packages import them from `errors`.

That module lies above the model, because a `PartialFailure` holds results.
"""

from typing import ClassVar


class GossipcacheError(Exception):
    """Base class for all gossipcache errors.

    `message` says what failed and why, and `hint` suggests a next step. `str(error)` includes both.
    Use `message` alone when embedding the error in another message. A hint names an argument or a
    setting in backticks, as the library spells it, and any value as Python, as in `replace=True`
    or `tag='v1'`. The command line prints them as flags. A hint may also quote a shell command.
    """

    code: ClassVar[str] = "error"
    exit_code: ClassVar[int] = 1
    default_hint: ClassVar[str] = "run 'gossipcache status' and check the node's log"
    refusal: str | None = None
    """If another node has refused our handshake, its reason."""
    basic_hint: str | None = None
    """For a caller that lacks the option which `hint` advises; see `errors.advise_option`."""

    def __init__(self, message: str, hint: str | None = None) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint or self.default_hint
        self.has_specific_hint = bool(hint)

    def __str__(self) -> str:
        return f"{self.message}\nhint: {self.hint}"


class UsageError(GossipcacheError):
    """An option, argument or input file is invalid."""

    code = "usage"
    exit_code = 2
    default_hint = "check the arguments against the documentation"


class WrongType(UsageError, TypeError):
    """A library function was called with an argument of the wrong type."""

    code = "wrong_type"
    default_hint = "see the method's documentation"
