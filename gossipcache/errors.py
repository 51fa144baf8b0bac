"""The one error tree.

Every class carries the `code` that stands in JSON output and on the wire, and the
`exit_code` of the command line. A reply that carries a code is raised again on the other
side as the same class (`from_code`).
"""

from __future__ import annotations

import errno
import re
from typing import ClassVar

_DISK_FULL_ERRNOS = frozenset((errno.ENOSPC, errno.EDQUOT))
_PERMISSION_ERRNOS = frozenset((errno.EACCES, errno.EPERM))
_FLAG_TO_KEYWORD = {
    "-O ": "",
    "-t ": "tag=",
    "--copies": "copies",
    "--digest": "digest",
    "--follow-links": "follow_links=True",
    "--force": "force=True",
    "--home": "home",
    "--listen": "listen",
    "--overwrite": "overwrite=True",
    "--publisher": "publisher",
    "--replace": "replace=True",
    "--timeout": "timeout_s",
    "--ttl": "ttl_s",
}
"""The flags of commands, as the library calls them."""


class GossipcacheError(Exception):
    """Base of every error a user or a remote node can meet.

    `message` names what failed and its cause, `hint` the next step to try. As text, an error has
    both, and the hint names arguments of the library instead of flags. As the cause in another
    message, name only `message`.
    """

    code: ClassVar[str] = "error"
    exit_code: ClassVar[int] = 1
    default_hint: ClassVar[str] = "run `gossipcache node status` and look at the node's log"

    def __init__(self, message: str, hint: str | None = None) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint or self.default_hint

    def __str__(self) -> str:
        hint = re.sub(
            r"--[a-z-]+|\B-[Ot] ", lambda flag: _FLAG_TO_KEYWORD.get(flag[0], flag[0]), self.hint
        )
        return f"{self.message}\nhint: {hint}"


class UsageError(GossipcacheError):
    """A flag, a value or an input file is not what the command takes."""

    code = "usage"
    exit_code = 2
    default_hint = "see the command's --help"


class WrongType(UsageError, TypeError):
    """A program gave the library a value of a type that it does not take."""

    code = "wrong_type"
    default_hint = "see the documentation of the method"


class TaskNotFound(GossipcacheError):
    """There is no such task: it was never imported, was deleted, or has expired."""

    code = "not_found"
    exit_code = 3
    default_hint = "`gossipcache ls --all` shows all names, or import the file first"


class NodeUnreachable(GossipcacheError):
    """No node could be reached: the local one, or any that has a copy of the task."""

    code = "unreachable"
    exit_code = 4
    default_hint = "start one with `gossipcache node start`"


class TimedOut(GossipcacheError):
    """The work did not end within its time limit."""

    code = "timeout"
    exit_code = 5
    default_hint = "try again, or raise --timeout"


class IntegrityError(GossipcacheError):
    """Bytes, a digest or a signature are not what they must be; or all copies are damaged."""

    code = "integrity"
    exit_code = 6
    default_hint = "the data was not used; check where it comes from"


class PartialFailure(GossipcacheError):
    """The work took effect, but not everywhere yet."""

    code = "partial"
    exit_code = 7
    default_hint = "what is pending is done when the missing nodes answer"


class Conflict(GossipcacheError):
    """Something else already stands in this place."""

    code = "conflict"
    exit_code = 8
    default_hint = "use another cid or tag, or delete the old one first"


class StaleVersion(Conflict):
    """A manifest was signed for a version that its record has already."""

    code = "outdated"
    default_hint = "try again"
    version: int = 0
    """The version of the record."""


class PreconditionFailed(Conflict):
    """Something else stands under a name than the condition of the request allows."""

    code = "condition"
    default_hint = "read it again, and decide anew"


class NoSpace(GossipcacheError):
    """The disk or the quota is full."""

    code = "no_space"
    exit_code = 9
    default_hint = "free space on the disk"
    required_bytes: int = 0
    """What this node's store had no room for; 0 if another place is full, or a write failed."""


class NotPermitted(GossipcacheError):
    """The caller may not do this."""

    code = "not_permitted"
    exit_code = 10
    default_hint = "ask the publisher or an operator"


class Unauthenticated(NotPermitted):
    """The request has no valid token."""

    code = "token"
    default_hint = "ask for a token"


class ClusterMismatch(NotPermitted):
    """Two nodes belong to different clusters. No waiting mends that."""

    code = "other_cluster"
    default_hint = (
        "run `gossipcache cluster invite` on a scheduler there, and `gossipcache join CODE` here"
    )


class DuplicateNodeKey(Conflict):
    """Two running nodes have the same key, as after a home or a disk was copied."""

    code = "key_in_use"
    default_hint = (
        "remove HOME/node.key on one of the two machines, and join again there by a new code"
    )


class Interrupted(GossipcacheError):
    """The user or the node's shutdown ended the work."""

    code = "interrupted"
    exit_code = 130
    default_hint = "run the command again; pieces already fetched are kept"


class ClockSkew(GossipcacheError):
    """By the clock of another node, a task was imported in the future or has expired already."""

    code = "clocks_differ"
    default_hint = "set the clocks; `gossipcache doctor` compares them"


class SourceChanged(GossipcacheError):
    """A file changed while it was read; nothing was stored."""

    code = "source_changed"
    default_hint = "import it again when nothing writes to it"


class ProtocolError(GossipcacheError):
    """A remote sent something outside the protocol; it was dropped."""

    code = "protocol"
    default_hint = "check that both nodes run compatible versions"


class SelfConnection(ProtocolError):
    """A node dialled itself."""

    code = "own_address"
    default_hint = "name another member"


class UnsupportedVersion(GossipcacheError):
    """A store, a config file or a remote speaks a version this program does not know."""

    code = "version"
    default_hint = "upgrade gossipcache on this machine"


class HomeInUse(GossipcacheError):
    """Another node process holds this home folder."""

    code = "home_in_use"
    default_hint = "stop the other node, or give another --home"


class Busy(GossipcacheError):
    """A limit of the remote is reached; the same request may succeed later."""

    code = "busy"
    default_hint = "try again in a moment"


class NotReady(GossipcacheError):
    """A record replica cannot answer yet: it is recovering, or replicas disagree."""

    code = "not_ready"
    default_hint = "try again in a moment"


def _classes_by_code(cls: type[GossipcacheError]) -> dict[str, type[GossipcacheError]]:
    classes = {}
    for subclass in cls.__subclasses__():
        classes.update(_classes_by_code(subclass))
    return classes | {cls.code: cls}  # A subclass without a code of its own does not replace it.


def from_code(code: str, message: str, hint: str | None = None) -> GossipcacheError:
    """The error that a remote or the control API named by `code`; unknown codes give the base."""
    return _classes_by_code(GossipcacheError).get(code, GossipcacheError)(message, hint)


def normalize_error(error: GossipcacheError | OSError) -> GossipcacheError:
    """The error itself, or what the operating system refused as an error of this tree."""
    return error if isinstance(error, GossipcacheError) else from_os_error(error)


def from_os_error(error: OSError) -> GossipcacheError:
    """What the operating system refused: `NoSpace`, `NotPermitted` or a plain error."""
    name = f" {error.filename!r}" if error.filename else ""
    message = f"the system refused{name} ({error.strerror or error})"
    if error.errno in _DISK_FULL_ERRNOS:
        return NoSpace(message)
    if error.errno == errno.EROFS:
        return NotPermitted(message, "mount the disk for writing; the system's log may say why")
    if error.errno in _PERMISSION_ERRNOS:
        return NotPermitted(message, "check the owner and mode of the file and of its folder")
    if error.errno == errno.EFBIG:
        return GossipcacheError(
            f"a file would be larger than the file system or the limit of the node allows{name}",
            "look at `ulimit -f`; run `gossipcache node stop` where it is unlimited, and try again",
        )
    return GossipcacheError(message, "check the path, then the node's log")
