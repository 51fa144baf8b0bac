"""Which names a peer may write. Trusted members may write every name.

Permissions follow prefixes rather than nodes, so that they survive the replacement of a machine.
"""

from __future__ import annotations

from collections.abc import Sequence

from gossipcache.model.ids import AUXILIARY_PREFIX, INTERNAL_PREFIX, INVITE_USE_PREFIX
from gossipcache.protocol.manifest import is_digest_cid
from gossipcache.protocol.policy import WriteGrant


def may_peer_write(
    cid: str, *, is_foreign: bool, confined_invite: bytes | None, grants: Sequence[WriteGrant]
) -> bool:
    """Return whether a peer may create, replace or delete the task `cid`.

    Args:
        cid: The task's name.
        is_foreign: Whether the task exists, and another node has published it.
        confined_invite: The peer's invite, if its admission is confined.
        grants: The grants of all invites.
    """
    if cid.startswith(INVITE_USE_PREFIX):
        return False
    prefixes = tuple(grant.prefix for grant in grants if confined_invite in (None, grant.invite))
    if cid.startswith(AUXILIARY_PREFIX):
        cid = cid.removeprefix(AUXILIARY_PREFIX).partition("/")[2]
    elif is_digest_cid(cid) or cid.startswith(INTERNAL_PREFIX):  # Every writer needs these.
        return not is_foreign and (confined_invite is None or bool(prefixes))
    if confined_invite is not None:
        return cid.startswith(prefixes)
    return not is_foreign and not cid.startswith(prefixes)
