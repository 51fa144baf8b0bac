"""Check the replay invariants of one name against what its clients did and saw.

1. A replaced version never becomes current again. The last acknowledged write of a name's only
   writer wins.
2. An acknowledged write is current, a conflict copy, or knowingly replaced or deleted.
3. Deleted content never returns, whether as the current version, the previous one or a conflict
   copy.
4. Only concurrent writes conflict.
5. A write displaces only what its machine can have heard of, or a repeat of that. A plain `import`
   displaces nothing, except a repeat of what was deleted.

Nothing here reads a version vector. A client is not told which version its write replaces, so each
write has two bounds:

- `Write.past` holds the writes that it has certainly replaced. They must not return.
- `Write.visible` holds the writes that its machine can have heard of. No others may be lost to it.

If a single machine writes the name, the bounds are equal, and its last acknowledged write must win.
Commands must not overlap, no disk may lose data, and every writer may replace the others.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field


@dataclass(eq=False)
class Write:
    """An attempt to publish or to delete the name."""

    number: int
    machine: str
    command: str
    """One of `import` (without `--replace`), `replace`, `cp`, `rollback` and `delete`."""
    digest: str | None
    """None for a deletion, and for a `cp` or `rollback` whose outcome is unknown."""
    is_acknowledged: bool = False
    version: int = 0
    epoch: int = 0
    """The epoch that confirmed it, or 0 if it is provisional or has an unknown outcome."""
    is_repeat: bool = False
    past: set[Write] = field(default_factory=set)
    visible: set[Write] = field(default_factory=set)

    def __str__(self) -> str:
        return f"#{self.number} ({self.command} on {self.machine})"

    @property
    def is_delete(self) -> bool:
        return self.command == "delete"

    def may_have(self, digest: str | None) -> bool:
        """Return whether a read of this write can return `digest`, where None is "not found"."""
        if self.is_delete or digest is None:
            return self.is_delete and digest is None
        return self.digest in (None, digest)


class CausalHistory:
    """The writes and reads of one name. Epoch 0 stands for a result that had a warning."""

    def __init__(self, cid: str, report: Callable[[str], None]) -> None:
        self._cid = cid
        self._report = report
        self.writes: list[Write] = []
        """Every attempt that was not refused, in order."""
        self._held: defaultdict[str, set[Write]] = defaultdict(set)
        """What each machine has written or stored."""
        self._heard: defaultdict[str, set[Write]] = defaultdict(set)
        """The writes that can have reached each machine."""
        self._confirmed: defaultdict[int, list[Write]] = defaultdict(list)
        """The writes that clients have seen in each epoch's record, in order."""
        self._read_digests: defaultdict[str, set[str]] = defaultdict(set)

    # Events

    def connect(self, machines: Collection[str]) -> None:
        """Record that these machines can talk to each other."""
        heard = {write for machine in machines for write in self._heard[machine]}
        for machine in machines:
            self._heard[machine] |= heard

    def add_write(self, write: Write) -> None:
        """Record an attempt that has ended, unless it was refused or changed nothing."""
        write.past = self._find_certain_past(write)
        write.visible = set(self._heard[write.machine])
        self.writes.append(write)
        self._heard[write.machine].add(write)
        if write.is_acknowledged:
            self._held[write.machine].add(write)
        if write.epoch:
            self._confirm(write, write.epoch)

    def add_read(
        self, machine: str, digest: str | None, version: int, epoch: int, *, is_stored: bool
    ) -> None:
        """Check and record the result of a read. `digest` is None if the name was not found."""
        own = self._list_unchallenged(machine)
        if digest is None and not own:
            return  # It may have heard of no write at all.
        candidates = self._identify(digest, version)
        subject = f"a read on {machine} returned"
        # Other machines may serve an older version until the writer has replayed its own.
        self._check_not_replaced(subject, candidates, [*own, *self._confirmed[epoch]])
        if digest is not None:
            self._read_digests[machine].add(digest)
        if digest is None or len(candidates) != 1:
            return
        (write,) = candidates
        if is_stored:
            self._held[machine].add(write)
        if epoch:
            self._confirm(write, epoch)

    def _list_unchallenged(self, machine: str) -> list[Write]:
        """Return the machine's own writes, except those that a foreign one may have displaced."""
        foreign = {write for write in self._heard[machine] if write.machine != machine}
        own = [write for write in self._held[machine] if write.machine == machine]
        return [write for write in own if foreign <= write.past]

    def _identify(self, digest: str | None, version: int) -> list[Write]:
        candidates = [write for write in self.writes if write.may_have(digest)]
        # The version is another one if the publisher has had to sign again.
        return [write for write in candidates if version == write.version != 0] or candidates

    def _find_certain_past(self, write: Write) -> set[Write]:
        """Return what `write` has replaced, whichever of the possible versions its node found."""
        if all(other.machine == write.machine for other in self.writes):
            return set(self.writes)
        known = [*self._held[write.machine], *self._confirmed[write.epoch]]
        if not known:
            return set()
        outdated = {old for other in known for old in other.past}
        found = [other for other in self._heard[write.machine] if other not in outdated]
        past = set(self.writes) if found else set()
        for other in found:
            past &= {other, *other.past}
        return past

    def _confirm(self, write: Write, epoch: int) -> None:
        seen = self._confirmed[epoch]
        if seen and seen[-1] is write:
            return
        if write in seen:
            self._report_violation(1, f"{write} is current again after {seen[-1]}")
        elif seen and not seen[-1].is_delete and not self._may_displace(write, seen[-1]):
            self._report_violation(5, f"{write} displaced {seen[-1]}, which no writer had replaced")
        seen.append(write)

    def _may_displace(self, write: Write, head: Write) -> bool:
        # A wrong clock can make either look later. Invariant 2 demands the repeat's conflict copy.
        if head.is_repeat and any(old.may_have(head.digest) for old in write.visible):
            return True
        return self._may_be_replaced(head, [write])

    # Checks

    def check_outcome(
        self, digest: str | None, version: int, epoch: int, copies: Collection[str]
    ) -> None:
        """Check the current version and the conflict copies, by digest, once replay has ended."""
        heads = self._identify(digest, version)
        acknowledged = [write for write in self.writes if write.is_acknowledged]
        if digest is not None:
            self._check_not_replaced("the name ends up as", heads, acknowledged)
        if digest is not None and len(heads) == 1:
            self._confirm(heads[0], epoch)
        survivors = list(heads)
        for copy in copies:
            candidates = self._identify(copy, 0)
            self._check_conflict_copy(candidates)
            survivors += candidates
        for write in acknowledged:
            is_kept = write.is_delete or write in survivors
            if not is_kept and not self._may_be_replaced(write, survivors):
                self._report_violation(2, f"the acknowledged write {write} was lost")

    def check_rollback(self, machine: str, digest: str | None, epoch: int) -> None:
        """Check what a rollback has restored. `digest` is None if it found no previous version."""
        if digest is not None:
            known = [*self._held[machine], *self._confirmed[epoch]]
            deletions = [write for write in known if write.is_delete]
            subject = f"a rollback on {machine} restored"
            self._check_not_replaced(subject, self._identify(digest, 0), deletions)
        if any(write.machine != machine for write in self.writes):
            return
        versions = self._list_last_versions()
        if versions is None or digest == versions[1]:
            return
        readers = [name for name, digests in self._read_digests.items() if versions[0] in digests]
        if digest is None and set(readers) - {machine} and not self._is_always_confirmed():
            return  # A reader may have replayed first, and it does not have the previous version.
        restored = "nothing" if digest is None else "the wrong version"
        self._report(f"a rollback of {self._cid!r} on its only writer restored {restored}")

    def _list_last_versions(self) -> tuple[str | None, str | None] | None:
        """Return the current and the previous digest, or None if a write has failed since."""
        current = None
        for write in reversed(self.writes):
            if not write.is_acknowledged:
                return None
            if write.is_delete or current not in (None, write.digest):
                return current, write.digest
            current = write.digest
        return current, None

    def _is_always_confirmed(self) -> bool:
        epochs = {write.epoch for write in self.writes}
        epochs |= {epoch for epoch, seen in self._confirmed.items() if seen}
        return len(epochs) == 1 and 0 not in epochs

    def _check_not_replaced(
        self, subject: str, candidates: list[Write], successors: Collection[Write]
    ) -> None:
        """Report a violation if `successors` have replaced every write that a result can be."""
        if not candidates:
            self._report(f"{subject} a state of {self._cid!r} that no write explains")
            return
        if not all(any(old in new.past for new in successors) for old in candidates):
            return
        old = candidates[-1]
        replacing = [new for new in self.writes if new in successors and old in new.past]
        deletion = next((new for new in replacing if new.is_delete), None)
        if deletion is not None and not old.is_delete:
            self._report_violation(3, f"{subject} {old}, which {deletion} had deleted")
        else:
            self._report_violation(1, f"{subject} {old}, which {replacing[0]} had replaced")

    def _check_conflict_copy(self, candidates: list[Write]) -> None:
        if not candidates:
            self._report(f"a conflict copy of {self._cid!r} has content that no write explains")
        elif not any(map(self._has_rival, candidates)):
            old = candidates[-1]
            deletions = [new for new in self.writes if new.is_delete and old in new.past]
            if deletions:
                self._report_violation(3, f"{old} is a conflict copy, but was deleted")
            else:
                self._report_violation(4, f"{old} is a conflict copy, but no write was concurrent")

    def _has_rival(self, write: Write) -> bool:
        return any(
            other is not write and other not in write.past and write not in other.past
            for other in self.writes
            if not other.is_delete
        )

    def _may_be_replaced(self, write: Write, survivors: Iterable[Write]) -> bool:
        """Return whether another write can have replaced, deleted or absorbed `write`.

        A failed write counts only if it is among `survivors`. A failed deletion always counts,
        because it leaves nothing that would show whether it has taken effect.
        """
        effective = [item for item in self.writes if item.is_acknowledged or item.is_delete]
        for other in (*effective, *survivors):
            if other is write or other in write.past:
                continue
            if not other.is_delete and other.digest == write.digest:
                return True
            if other.command != "import" and write in other.visible:
                return True
        return False

    def _report_violation(self, invariant: int, message: str) -> None:
        self._report(f"replay invariant {invariant} of {self._cid!r}: {message}")
