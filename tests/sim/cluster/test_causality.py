"""Tests that `CausalHistory` objects to each broken invariant, and to no legal outcome."""

from sim.cluster.invariants.causality import CausalHistory, Write

EPOCH = 1


class Name:
    """A name that `a` has imported as "v1" with a quorum, and that `b` has read."""

    def __init__(self) -> None:
        self.violations: list[str] = []
        self.history = CausalHistory("model", self.violations.append)
        self.write("a", "import", "v1", epoch=EPOCH)
        self.history.connect(["a", "b"])
        self.history.add_read("b", "v1", 0, EPOCH, is_stored=True)

    def write(
        self, machine: str, command: str, digest: str | None, epoch: int = 0, *, fails: bool = False
    ) -> None:
        number = len(self.history.writes) + 1
        self.history.add_write(Write(number, machine, command, digest, not fails, epoch=epoch))

    def finish(self, digest: str | None, *copies: str) -> list[int]:
        """Return the numbers of the invariants that this outcome breaks."""
        self.history.check_outcome(digest, 0, EPOCH, copies)
        return sorted({int(violation.split()[2]) for violation in self.violations})


def test_outcome_is_rewound_when_only_writer_loses_to_its_older_version() -> None:
    name = Name()
    name.write("a", "replace", "v2")
    name.write("a", "replace", "v3")
    assert name.finish("v2", "v3") == [1, 4]


def test_outcome_is_legal_when_concurrent_writes_both_survive() -> None:
    name = Name()
    name.write("a", "replace", "from a")
    name.write("b", "replace", "from b")
    assert name.finish("from a", "from b") == []


def test_write_is_lost_when_later_writer_cannot_have_heard_of_it() -> None:
    name = Name()
    name.write("a", "replace", "from a")
    name.write("b", "replace", "from b")
    assert name.finish("from b") == [2]


def test_write_is_lost_when_later_write_failed_without_effect() -> None:
    name = Name()
    name.write("a", "replace", "v2")
    name.write("a", "replace", "v3", fails=True)
    assert name.finish(None) == [2]


def test_outcome_is_legal_when_failed_write_took_effect() -> None:
    name = Name()
    name.write("a", "replace", "v2", fails=True)
    assert name.finish("v2") == []


def test_conflict_copy_is_undeleted_when_its_write_was_deleted() -> None:
    name = Name()
    name.write("b", "delete", None)
    assert name.finish(None, "v1") == [3]


def test_outcome_is_legal_when_write_survives_concurrent_deletion() -> None:
    name = Name()
    name.write("a", "replace", "v2")
    name.write("b", "delete", None)
    assert name.finish("v2") == []


def test_confirmed_write_is_displaced_when_concurrent_write_takes_its_place() -> None:
    name = Name()
    name.write("a", "replace", "confirmed", EPOCH)
    name.write("b", "replace", "provisional")
    assert name.finish("provisional", "confirmed") == [5]


def test_repeat_may_be_displaced_only_with_conflict_copy() -> None:
    for copies, violations in ((["v1"], []), ([], [2])):
        name = Name()
        name.history.add_write(
            Write(2, "a", "import", "v1", is_acknowledged=True, epoch=EPOCH, is_repeat=True)
        )
        name.write("b", "replace", "v2")
        assert name.finish("v2", *copies) == violations


def test_read_may_be_outdated_only_on_other_machines_than_writer() -> None:
    name = Name()
    name.write("a", "replace", "v2")
    name.history.add_read("b", "v1", 0, EPOCH, is_stored=True)
    assert name.violations == []
    name.history.add_read("a", "v1", 0, 0, is_stored=True)
    assert name.finish("v2") == [1]


def test_rollback_must_restore_last_version_but_one() -> None:
    name = Name()
    name.write("a", "replace", "v2")
    name.write("a", "replace", "v3")
    name.history.check_rollback("a", "v2", EPOCH)
    assert name.violations == []
    for wrong in ("v1", None):
        name.history.check_rollback("a", wrong, EPOCH)
    assert len(name.violations) == 2


def test_rollback_may_find_nothing_when_reader_can_have_replayed_first() -> None:
    name = Name()
    name.write("a", "replace", "v2")
    name.history.add_read("b", "v2", 0, 0, is_stored=True)
    name.history.check_rollback("a", None, 0)
    assert name.violations == []
