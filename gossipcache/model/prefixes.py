"""Check the prefix to which a token or an invite is confined."""

import re

from gossipcache.model.base_errors import UsageError

_MISTAKES = {
    r"://": "it is a URL",
    r"^(~|\.{1,2})?/|//|/\.{1,2}/|\\": "it is a path",
    r"[*?\[]|^\^": "it has a wildcard",
    r"[${]|%2[fF]": "it has a variable or an escape",
    r"/[,;: ]": "it is a list",
    r"""^[\s"'“‘]|[\s"'”’,;]$""": "it has a space, a quote or a separator at one end",
}
"""What people write for a prefix, but no name is meant to start with."""


def check_prefix(prefix: str, subject: str) -> None:
    """Raise `UsageError` if `prefix` is not meant literally, as it would be applied.

    It is not corrected, because a guess must not grant access. The error calls it `subject`.
    """
    for mistake, cause in _MISTAKES.items():
        if re.search(mistake, prefix):
            raise UsageError(
                f"invalid {subject}: {cause}",
                "give the literal start of the names, as in builds/",
            )
