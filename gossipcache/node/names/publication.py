"""A name that is to be written, the state of one attempt at it, and what that has achieved."""

import dataclasses
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from gossipcache.dht.records.reads import (
    Degraded,
    ReachableRead,
)
from gossipcache.errors import (
    EntryNotFound,
    GossipcacheError,
    Interrupted,
)
from gossipcache.model.ids import (
    BlobId,
    NodeId,
    TaskId,
    is_internal,
)
from gossipcache.model.modes import get_mask, split_mask
from gossipcache.node.copies.replicator import (
    CopyGoal,
)
from gossipcache.protocol.manifest import (
    Manifest,
    SignedManifest,
)
from gossipcache.protocol.messages.records import (
    IfAbsent,
    IfAbsentOrSame,
    IfDigest,
    IfVersion,
    Unconditional,
    WriteCondition,
)
from gossipcache.transfer.store.committer import NewBlob


@dataclass(frozen=True)
class WriteOutcome:
    """What a successful write has achieved."""

    goal: CopyGoal
    """The signed manifest, and the nodes that hold it."""
    was_present: bool
    """Whether the name had this content already."""
    is_degraded: bool
    replaced: SignedManifest | None
    """What was found under the name."""

    @property
    def has_changed_lifetime(self) -> bool:
        """Whether a name that existed now expires at another time."""
        expires_at = self.goal.signed.manifest.expires_at
        return self.replaced is not None and self.replaced.manifest.expires_at != expires_at


@dataclass(eq=False, kw_only=True)
class Publication:
    """A name to write. `publish` sets only `error` and `outcome`, so it can be called again."""

    manifest: Final[Manifest]
    """The template of the manifest. Its creation time, dot and context are ignored."""
    content: Final[NewBlob | SignedManifest]
    """New content, or the manifest under which the cluster already has the blob."""
    condition: Final[WriteCondition]
    copies: Final[int | None] = None
    """By default, the larger number of the template and of the content being replaced."""
    ttl_s: Final[float | None] = None
    no_wait: Final[bool] = False
    action: Final[str] = "import"
    """The command, for the audit log."""
    patch: Final[NewBlob | None] = None
    """The first of the manifest's patches, if that is new."""
    replaced_base: Final[BlobId | None] = None
    """The base of `patch`, unless that is another tag."""
    needs_quorum: Final[bool] = False
    """Whether even an unconditional write must not be provisional."""
    is_strict: Final[bool] = False
    """Whether nobody sees the warnings; see `strict_writes`."""
    may_open: Final[bool] = False
    """Whether a file may be open to more users than the version that it replaces."""
    may_nest: Final[bool] = False
    """Whether the name may lie inside a directory, or enclose other names."""
    spares_directory: Final[bool] = False
    """Whether only a directory may replace a directory."""
    holders: Final[Sequence[NodeId]] = ()
    """The nodes that were chosen to keep the content; see `Handover`."""
    source_holders: Final[Sequence[NodeId] | None] = None
    """The nodes that have existing `content`, if the caller has looked them up."""

    is_abandoned: bool = field(default=False, init=False)
    """Set by a caller that was cancelled while its batch goes on."""
    scarcest_part: CopyGoal | None = field(default=None, init=False)
    """The shard with the fewest copies, if the caller has counted those of a spread directory."""
    error: GossipcacheError | None = field(default=None, init=False)
    outcome: WriteOutcome = field(init=False, repr=False)
    """Valid only if there is no `error`."""

    @property
    def task_id(self) -> TaskId:
        return self.manifest.task_id

    @property
    def must_replace(self) -> bool:
        """Whether a user expects this write to take the place of other content."""
        if self.manifest.is_content_addressed or is_internal(self.manifest.cid):
            return False
        return isinstance(self.condition, Unconditional)

    @property
    def achieved_copies(self) -> CopyGoal:
        """The written manifest, with the holders of its scarcest part. It needs the `outcome`."""
        goal, part = self.outcome.goal, self.scarcest_part
        if part is None or len(part.counted_holders) >= len(goal.counted_holders):
            return goal
        return dataclasses.replace(part, signed=goal.signed)

    def choose_copies(self, live: SignedManifest | None) -> int:
        """Return the number that the caller has named, or else at least that of `live`."""
        return self.copies or max(self.manifest.copies, live.manifest.copies if live else 1)

    def check_not_abandoned(self) -> None:
        """Raise `Interrupted` if the caller has gone.

        It may have written the name again since, so this write must not get a later generation.
        """
        if self.is_abandoned:
            raise Interrupted(f"cannot import {self.manifest.display_name}: it was cancelled")

    def keep_closed(self, manifest: Manifest, live: SignedManifest | None) -> Manifest:
        """Return `manifest` with the mask of the file that it replaces, unless it may open that."""
        if live is None or self.may_open or manifest.kind == "tree":
            return manifest
        return replace(manifest, **split_mask(get_mask(manifest) | get_mask(live.manifest)))


@dataclass(eq=False)
class WriteAttempt:
    """The publisher's working state for one publication, during one call of `publish`."""

    request: Publication
    task_id: TaskId
    manifest: Manifest
    """The manifest to sign. It starts as the template, and is completed and then stamped."""
    error: GossipcacheError | None = None
    is_redundant: bool = False
    """Whether the name has this content under another write's manifest, which stays."""
    is_repeat: bool = False
    """Whether the name has this content, and our manifest only gives it a new dot."""
    is_in_doubt: bool = False
    """Whether the record may or may not have been written."""
    is_emptied: bool = False
    """Whether the write has changed the name to content that no holder has confirmed."""
    replaced: SignedManifest | None = None
    """The content that was found under the name."""
    forged: SignedManifest | None = None
    """The same, if it does not have the digest that the name claims."""
    previous: SignedManifest | None = None
    """The version that `rollback` would restore after this write."""
    read: ReachableRead = field(init=False)
    """The latest known record."""
    goal: CopyGoal = field(init=False)
    """The signed manifest, and the nodes that hold it."""

    @property
    def is_degraded(self) -> bool:
        return isinstance(self.read, Degraded)

    @property
    def was_present(self) -> bool:
        """Whether the name had this content already."""
        return self.is_redundant or self.is_repeat

    @property
    def is_ordinary_write(self) -> bool:
        """Whether step 3 is a compare-and-swap of the record by this node."""
        return not (self.is_redundant or self.forged or self.is_degraded)

    @property
    def is_content_gone(self) -> bool:
        """Whether every node that was asked for a copy has answered that it lacks the content."""
        failures = self.goal.failures.values()
        is_denied = all(isinstance(error, EntryNotFound) for error in failures)
        return bool(failures) and is_denied and not self.goal.holders

    @property
    def needs_backup(self) -> bool:
        """Whether a second node must have the content before the record names it.

        Otherwise our death right after step 3 would leave a replicated name without any content.
        """
        if self.replaced is None or self.is_repeat or not isinstance(self.request.content, NewBlob):
            return False
        return self.goal.count > 1 and self.is_ordinary_write and not self.request.no_wait


def build_condition(replace: bool, if_digest: str | None, if_version: int | None) -> WriteCondition:
    """Translate the options of a request to the condition of its write."""
    if if_version is not None:
        return IfVersion(if_version)
    if if_digest == "none":
        return IfAbsent()
    if if_digest is not None:
        return IfDigest(if_digest.lower())
    return Unconditional() if replace else IfAbsentOrSame()
