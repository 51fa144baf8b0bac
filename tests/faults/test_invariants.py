"""Hand-written histories for each invariant of replay, and for each of its documented limits.

A history is a list of steps, one per second, on a cluster of two. A step reads `NODE KIND [VALUE]`,
followed by any of these words:

- `provisional`: the result had the quorum warning.
- `final`: one of the last reads.
- `destination`: the read is of the name that `copy` and `move` write.
- an error code.

`conflict-copy VALUE` lists a conflict copy at the end, `wipe NODE` erases a disk, and `partition`
separates the nodes until `heal`.
"""

from typing import cast

import pytest

from gossipcache.model.warnings import NO_QUORUM_WARNING
from tests.faults.checker import check_history
from tests.faults.history import (
    COPY_SUFFIX,
    SINGLE_WRITER_PREFIX,
    ConflictCopy,
    Fault,
    History,
    Operation,
    OperationKind,
)

SHARED_NAME, SOLO_NAME = "name", f"{SINGLE_WRITER_PREFIX}name"
OUTCOMES = {"timeout", "not_found", "unreachable"}
FLAGS = {"provisional", "final", "destination"}


def parse_operation(name: str, time_s: float, words: list[str]) -> Operation:
    node, kind, *rest = words
    op = Operation(cast(OperationKind, kind), name, node, time_s, time_s + 0.5)
    op.outcome = next((word for word in rest if word in OUTCOMES), "ok")
    op.value = next((word for word in rest if word not in OUTCOMES | FLAGS), None)
    op.is_final = "final" in rest
    if kind in ("copy", "move"):
        op.source = name
    if op.source or "destination" in rest:
        op.name = name + COPY_SUFFIX
    if "provisional" in rest:
        op.warnings = (NO_QUORUM_WARNING,)
    elif op.is_write and op.is_acknowledged:
        op.copies = op.record_copies = 2
    return op


def find_violations(name: str, steps: str) -> set[str]:
    history = History(node_count=2)
    for time_s, step in enumerate(f"n0 replace old, {steps}".split(",")):
        match step.split():
            case ["conflict-copy", value]:
                history.conflict_copies.append(ConflictCopy(name, value))
            case ["wipe", node]:
                history.faults.append(Fault("wipe", (node,), time_s, time_s + 0.5, "wipe"))
            case ["partition"]:
                fault = Fault("isolate", ("n1",), time_s, effect="partition")
                fault.injected_s = fault.noticed_s = time_s
                history.faults.append(fault)
            case ["heal"]:
                fault.healed_s = fault.end_s = time_s
            case words:
                history.operations.append(parse_operation(name, time_s, words))
    return {violation.kind for violation in check_history(history)} - {"too-few-successes"}


A, B = "n0 replace a provisional", "n0 replace b provisional"
DELETE = "n0 delete provisional"
RIVAL = "n1 replace rival provisional"

# Each history follows a confirmed import of "old" on n0.
ANY_NAME = {
    # 1. No write becomes current once the record has one that replaced it.
    "record-moves-back": (f"{A}, n0 replace b, n1 export a, n1 export b final", {"rewound"}),
    "reader-gets-older-version-before-replay": (f"{A}, n1 export old, n1 export a final", set()),
    "reader-replays-first": (f"{A}, {B}, n1 export a, n1 export b final", set()),
    "stale-read-with-warning": ("n0 replace a, n1 export old provisional", set()),
    # 2. An acknowledged write is current, a conflict copy, or knowingly replaced.
    "replaced-by-own-write": (f"{A}, {B}, n1 export b final", set()),
    "only-holder-wiped": (f"{A}, wipe n0, n1 export old final", set()),
    # 3. Deleted content never returns.
    "confirmed-delete-undone": ("n0 delete, n1 export old final", {"undeleted"}),
    "provisional-delete-undone": (f"{DELETE}, n1 export old final", {"undeleted"}),
    "deleted-content-as-conflict-copy": (
        "n0 replace a, n0 delete, n1 export not_found final, conflict-copy old",
        {"undeleted"},
    ),
    "deleted-provisional-write-as-conflict-copy": (
        f"{A}, {DELETE}, n1 export not_found final, conflict-copy a",
        {"undeleted"},
    ),
    "reader-gets-deleted-version-before-replay": (
        f"{DELETE}, n1 export old, n1 export not_found final",
        set(),
    ),
    "only-tombstone-wiped": (f"{DELETE}, wipe n0, n1 export old final", set()),
    # 4. Only concurrent writes conflict.
    "copy-of-confirmed-write": (
        "n0 replace a, n1 export a final, conflict-copy old",
        {"needless-conflict"},
    ),
    "copy-of-replaced-write": (
        f"{A}, {B}, n1 export b final, conflict-copy a",
        {"needless-conflict"},
    ),
    "copy-after-failed-write": (
        f"n0 replace a timeout, {B}, n1 export a final, conflict-copy b",
        set(),
    ),
    "copy-long-after-failed-write": (
        f"n0 replace c timeout, n0 replace d, {A}, {B}, n1 export b final, conflict-copy a",
        {"needless-conflict"},
    ),
    "copy-after-writer-was-wiped": (
        f"{A}, n1 export a provisional, wipe n0, {B}, n1 export a final, conflict-copy b",
        set(),
    ),
    # 5. A plain import never displaces live content.
    "import-displaces": ("n0 create a provisional, n1 export a final", {"displaced"}),
    "import-after-delete": (f"{DELETE}, n0 create a provisional, n1 export a final", set()),
}
SHARED_NAME_ONLY = {
    "write-vanishes": (f"{A}, n1 export old final", {"lost-write"}),
    "later-write-only-attempted": (
        f"{A}, n1 replace b timeout, n1 export old final",
        {"lost-write"},
    ),
    "later-delete-only-attempted": (f"{A}, n1 delete timeout, n1 export old final", {"lost-write"}),
    "later-write-across-partition": (
        f"partition, {A}, {RIVAL}, heal, n1 export rival final",
        {"lost-write"},
    ),
    "later-write-within-reach": (f"{A}, {RIVAL}, n1 export rival final", set()),
    "reader-survives-wipe": (
        f"{A}, n1 export a provisional, wipe n0, n1 export old final",
        {"lost-write"},
    ),
    "concurrent-writes-conflict": (
        f"partition, {A}, {RIVAL}, heal, n1 export rival final, conflict-copy a",
        set(),
    ),
    "copy-made-before-deletion-arrives": (
        f"partition, {A}, {RIVAL}, {DELETE}, heal, n1 export rival final, conflict-copy a",
        set(),
    ),
    "concurrent-write-survives-delete": (
        f"partition, {RIVAL}, {DELETE}, heal, n1 export rival final",
        set(),
    ),
    "replay-fills-deleted-name": (f"{A}, n1 delete, n1 export a final", set()),
    "copy-without-rival": (
        f"n1 replace b, {A}, n1 export b final, conflict-copy a",
        {"needless-conflict"},
    ),
    "replay-displaces-unseen-write": (
        f"partition, n1 replace b, {A}, heal, n1 export a final",
        {"displaced"},
    ),
}
SOLO_NAME_ONLY = {
    "reader-rewinds-name": (f"{A}, n1 export a provisional, {B}, n1 export a final", {"rewound"}),
    "name-moves-back-for-a-while": (
        f"{A}, {B}, n1 export b, n1 export a, n1 export b final",
        {"rewound"},
    ),
    "writer-misses-own-write": (f"{A}, n0 export old provisional", {"rewound"}),
    "later-write-only-attempted": (f"{A}, n0 replace b timeout, n1 export old final", {"rewound"}),
    "failed-write-wins-without-copy": (
        f"n0 replace a timeout, {B}, n1 export a final",
        {"lost-write"},
    ),
    "write-returns-after-own-delete": (f"{A}, n0 delete, n1 export a final", {"undeleted"}),
    "wipe-after-replay": (f"{A}, n0 export a, wipe n0, n1 export old final", {"rewound"}),
    "name-vanishes": (f"{A}, n1 export not_found final", {"lost-write"}),
    "rollback": (f"{A}, {B}, n0 rollback a, n0 rollback b, n1 export b final", set()),
    "rollback-skips-version": (f"{A}, {B}, n0 rollback old", {"wrong-rollback"}),
    "rollback-to-deleted-content": (f"{DELETE}, {A}, n0 rollback old", {"undeleted"}),
    "rollback-finds-nothing": ("n0 replace a, n0 rollback not_found", {"wrong-rollback"}),
    "writer-forgets-previous-version": (
        f"partition, {A}, n0 rollback not_found provisional, heal",
        {"wrong-rollback"},
    ),
    "previous-empty-after-reader-replays": (f"{A}, {B}, n0 rollback not_found", set()),
    "failed-rollback-applies": ("n0 replace a, n0 rollback timeout, n1 export old final", set()),
    "copy-that-failed-rollback-cannot-explain": (
        "n0 replace a, n0 replace b, n0 rollback timeout, n1 export b final, conflict-copy old",
        {"needless-conflict"},
    ),
    "move": (
        "n0 move old provisional, n1 export not_found final, n1 export old destination final",
        set(),
    ),
    "moved-source-returns": ("n0 move old provisional, n1 export old final", {"undeleted"}),
    "copy-vanishes": (
        "n0 copy old provisional, n1 export not_found destination final",
        {"lost-write"},
    ),
    "copy-of-replaced-source": ("n0 replace a, n0 copy old", {"rewound"}),
}
CASES = [
    pytest.param(name, steps, expected, id=f"{name}-{title}")
    for name, own_cases in ((SHARED_NAME, SHARED_NAME_ONLY), (SOLO_NAME, SOLO_NAME_ONLY))
    for title, (steps, expected) in (ANY_NAME | own_cases).items()
]


@pytest.mark.parametrize(("name", "steps", "expected"), CASES)
def test_checker_reports_exactly_the_broken_invariant(
    name: str, steps: str, expected: set[str]
) -> None:
    assert find_violations(name, steps) == expected
