"""The judge of a history. It uses exact sets of writes, and never reads a dot or a context."""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field, replace

from gossipcache.model.ids import BlobId, NodeId

VIOLATIONS = {
    "rewound": "1: a version became or ended up current, although a surviving write replaced it",
    "lost": "2: an acknowledged write vanished, although a holder survived and nobody replaced it",
    "undeleted": "3: content returned, under any name, although the record knew of its deletion",
    "needless": "4: a conflict copy was made of writes that were not concurrent",
    "displaced": "5: a write displaced one that it had not seen, or may not replace",
    "rollback": "rollback restored something other than the last version but one",
    "stranded": "a publisher could not replay its write, because its clock had been ahead",
}
"""The numbers are those of the invariants of replay."""
COSTS = {
    "copies": "a conflict copy was made",
    "early_copy": "a deleted write got a conflict copy before the deletion reached the record",
    "private": "the purge floor kept a write private",
    "no_previous": "rollback found no previous version, although there was one",
    "refused": "a command failed for another reason than its condition or its permissions",
}
"""What the rules allow, but users would rather not see."""


@dataclass(eq=False)
class Write:
    """A manifest, or a tombstone if `content` is None."""

    number: int
    signer: NodeId
    is_trusted: bool
    content: BlobId | None
    previous: Write | None = None
    """The version that `rollback` should restore."""
    past: frozenset[Write] = frozenset()
    """Every write that the signer replaced or knew to be replaced, and may replace."""

    def __repr__(self) -> str:
        return f"{'delete' if self.content is None else 'write'}{self.number}"

    def may_replace(self, other: Write) -> bool:
        return self.is_trusted or other.signer == self.signer


@dataclass(frozen=True)
class Knowledge:
    """What a register would know if it had unlimited space, and was never purged."""

    head: Write | None = None
    previous: Write | None = None
    applied: frozenset[Write] = frozenset()
    replaced: frozenset[Write] = frozenset()
    deleted: frozenset[Write] = frozenset()
    copied: frozenset[Write] = frozenset()
    """The writes whose conflict copy has been reported to it."""

    def add(self, write: Write) -> Knowledge:
        deleted = self.deleted | write.past if write.content is None else self.deleted
        return replace(
            self,
            applied=self.applied | {write},
            replaced=self.replaced | write.past,
            deleted=deleted,
        )


@dataclass
class Oracle:
    """Collects the keys of `VIOLATIONS` and `COSTS` that apply to one history."""

    findings: set[str] = field(default_factory=set)
    acknowledged: list[Write] = field(default_factory=list)
    holders: dict[Write, set[NodeId]] = field(default_factory=dict)
    copies: set[Write] = field(default_factory=set)
    deleted_copies: set[Write] = field(default_factory=set)
    duplicates: set[Write] = field(default_factory=set)
    """The writes that have met another one with the same content, which may stand in for them."""

    def check_change(self, old: Knowledge, new: Knowledge, write: Write) -> None:
        """Check what applying `write` has done to a register."""
        is_duplicate = old.head is not None and old.head.content == write.content
        if old.head is not None and is_duplicate and write is not old.head:
            self.duplicates.add(old.head if new.head is write else write)
        if new.head is not old.head:
            self._check_new_head(old, new.head)
        if new.head is not old.head and old.head is not None:
            is_known = old.head in write.past or self._is_preserved(old.head)
            if not (is_known and write.may_replace(old.head)):
                self.findings.add("displaced")
        if new.previous not in (old.previous, old.head) and new.previous in old.deleted:
            self.findings.add("undeleted")

    def _check_new_head(self, old: Knowledge, head: Write | None) -> None:
        if head is not None and self._is_deleted(old, head):
            self.findings.add("undeleted")
        elif head in old.replaced:
            self.findings.add("rewound")

    def check_conflict_copy(self, record: Knowledge, write: Write) -> None:
        """Check that `write` deserves the conflict copy that is being made."""
        if self._is_deleted(record, write) and write not in self.copies - self.deleted_copies:
            self.findings.add("undeleted")
        if write in self.copies:
            return  # Every holder derives the same name, so this adds nothing.
        self.copies.add(write)
        self.findings.add("copies")
        head = record.head
        if head is not None and (head in write.past or write in head.past):
            self.findings.add("needless")
        deletions = (other for other in self.acknowledged if other.content is None)
        if write not in record.deleted and any(write in other.past for other in deletions):
            self.findings.add("early_copy")

    def check_rollback(self, head: Write, restored: BlobId) -> None:
        if head.previous is None or head.previous.content != restored:
            self.findings.add("rollback")

    def check_final_head(self, head: Write | None, surviving: Iterable[Write]) -> None:
        """Check the head against the writes that the machines had when the faults ended."""
        for write in surviving:
            if head in write.past:
                self.findings.add("undeleted" if write.content is None else "rewound")

    def find_lost(self, kept: Collection[Write | None], machines: set[NodeId]) -> list[Write]:
        """Return the writes that should be among those `kept`, as one of `machines` held them."""
        replaced = {old for write in self.acknowledged for old in write.past}
        lost = []
        for write, holders in self.holders.items():
            is_accounted_for = write in kept or write in replaced or self._is_preserved(write)
            if holders & machines and not is_accounted_for:
                lost.append(write)
        return lost

    def _is_deleted(self, record: Knowledge, write: Write) -> bool:
        has_deleted_copy = write in self.deleted_copies and write in record.copied
        return write in record.deleted or has_deleted_copy

    def _is_preserved(self, write: Write) -> bool:
        return write in self.copies or write in self.duplicates
