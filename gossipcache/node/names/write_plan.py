"""What a write has to do, given the content that its name has. Nothing here has side effects."""

from __future__ import annotations

from dataclasses import dataclass

from msgspec.structs import replace

from gossipcache.auth.trust import TrustStore
from gossipcache.dht.records.mutations import check_condition, is_takeover
from gossipcache.errors import Conflict, IntegrityError
from gossipcache.model.ids import format_task_name
from gossipcache.node.members import Members
from gossipcache.protocol.manifest import Manifest, SignedManifest, raise_guarantees
from gossipcache.protocol.messages.records import (
    IfAbsentOrSame,
    IfDigest,
    IfVersion,
    WriteCondition,
)


@dataclass(frozen=True)
class AlreadyThere:
    """The name has this content. At most its guarantees have to be raised."""

    live: SignedManifest


@dataclass(frozen=True)
class NewVersion:
    """The name needs a manifest that this node has signed."""

    manifest: Manifest


@dataclass(frozen=True)
class Forged:
    """The name is the digest of our content, but refers to other bytes."""

    live: SignedManifest


def plan_write(
    members: Members,
    trust: TrustStore,
    new: Manifest,
    live: SignedManifest | None,
    condition: WriteCondition,
    *,
    is_hashed: bool,
    is_degraded: bool,
) -> AlreadyThere | NewVersion | Forged:
    """Decide how to write `new` over `live`. With `is_hashed`, this node has computed its digest.

    Raises `Conflict`, `NotPermitted`, or `IntegrityError` for a forgery that we cannot correct.
    """
    if live is not None and not live.manifest.is_equivalent(new):
        if is_hashed and new.is_content_addressed:
            return Forged(live)
        if isinstance(condition, IfAbsentOrSame) and live.manifest.digest == new.digest:
            raise make_forgery_error(members, live)
    is_change = check_publishable(members, new, live, condition)
    if live is None or is_change:
        return NewVersion(new)

    # The name has this content. In two cases we still sign it as our own, and keep its guarantees.
    old = live.manifest
    if is_takeover(trust, members.node_id, live):
        # A peer does not decide how much space our write takes.
        return NewVersion(raise_guarantees(new, old.expires_at, 1, old.retention))
    if is_degraded and trust.may_write(members.node_id, old.cid, live.publisher):
        # The head may be deleted elsewhere, and our write must survive.
        same = replace(
            new,
            kind=old.kind,
            listed_size=old.listed_size,
            metadata=old.metadata,
            executable=old.executable,
            private=old.private,
            mtime_ns=old.mtime_ns,
            has_times=old.has_times,
        )
        return NewVersion(raise_guarantees(same, old.expires_at, old.copies, old.retention))
    return AlreadyThere(live)


def check_publishable(
    members: Members, new: Manifest, live: SignedManifest | None, condition: WriteCondition
) -> bool:
    """Return whether `new` differs from `live`. Raises `Conflict` or `NotPermitted`."""
    name = format_task_name(new.cid, new.tag)
    try:
        is_change = check_condition(condition, live, new)
    except Conflict:
        if live is None:
            assert isinstance(condition, IfDigest | IfVersion)
            expected = condition.digest if isinstance(condition, IfDigest) else condition.version
            raise Conflict(
                f"cannot replace {name}: expected {expected}, but it does not exist"
            ) from None
        raise Conflict(
            f"{name} already exists with content {live.manifest.digest}, published by"
            f" {members.get_name(live.publisher)}",
            "use `replace` to replace it" if isinstance(condition, IfAbsentOrSame) else None,
        ) from None
    if live is None:
        members.check_write_permission(new, None, "create")
    elif is_change:
        members.check_write_permission(live.manifest, live.publisher, "replace")
    return is_change


def make_forgery_error(members: Members, forged: SignedManifest, cause: str = "") -> IntegrityError:
    return IntegrityError(
        f"cannot import {forged.manifest.cid!r}: the existing entry has the same digest but"
        f" different data ({members.get_name(forged.publisher)} published a forged"
        f" manifest{cause})",
        f"run 'gossipcache cluster revoke {forged.publisher.hex()}' on a scheduler, then delete"
        " the entry and import it again",
    )
