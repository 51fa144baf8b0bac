"""Which names an untrusted member may write. Trusted members may write every name.

Permissions follow prefixes rather than nodes, so that they survive the replacement of a machine.
"""

from gossipcache.model.ids import AUXILIARY_PREFIX, CLAIM_PREFIX, is_digest_cid, is_internal


def may_peer_write(cid: str, prefixes: tuple[str, ...], *, is_foreign: bool) -> bool:
    """Return whether a peer may create, replace, renew or delete the task `cid`.

    Args:
        cid: The task's name.
        prefixes: The prefixes of the peer's invite. Without any, the peer is read-only.
        is_foreign: Whether the task exists, and another node has published it.
    """
    if not prefixes:
        return False
    if is_digest_cid(cid) or cid.startswith(CLAIM_PREFIX):
        # All writers share these names, so no prefix can say whose they are.
        return not is_foreign
    if cid.startswith(AUXILIARY_PREFIX):
        _kind, _, name = cid.removeprefix(AUXILIARY_PREFIX).partition("/")
        return name.startswith(prefixes)
    if is_internal(cid):
        return False
    return cid.startswith(prefixes)
