"""A black-box fault checker: real nodes, concurrent clients, injected faults, a checked history.

Run it with `python -m tests.faults`. It reports these violations:

- `wrong-bytes`: A read returned content that was never written, or that does not match its digest.
- `rewound`: A name went back to a replaced version, or a single writer's last value did not win.
- `lost-write`: An acknowledged write is neither current, a conflict copy, nor replaced by a write
  that took effect and could have seen it.
- `undeleted`: Deleted content returned: under its name, through `rollback`, or as a conflict copy.
- `needless-conflict`: A conflict copy was made of a write that no other was concurrent with.
- `displaced`: A plain import replaced live content, or a replay replaced a write that it cannot
  have seen.
- `wrong-rollback`: `rollback` did not restore the last version but one.
- `false-not-found`: An existing name was reported missing.
- `needs-quorum`: An unconditional command exited 5 on one of two nodes, after its first provisional
  write or 30 s into the other's outage.
- `condition-ignored`, `condition-not-exclusive`: An import succeeded on a false condition, or two
  succeeded on the same one.
- `refused-write-visible`: A rejected import took effect.
- `unexpected-error`, `wrong-exit-code`, `traceback`, `hang`: An operation did not end with an
  applicable error and exit code.
- `diverged`, `unavailable`: After the faults, nodes disagree or a name is unreadable.
- `incident`: A node exited or logged a traceback, or the cluster did not recover. At the end,
  copies are missing or `doctor` fails.
- `leak`: Memory, open files or logs kept growing.
- `too-few-successes`: Fewer than 100 operations succeeded, or none of some kind.

It allows only these exceptions, and `test_invariants.py` has a history for each:

- Until a provisional write is replayed, readers may get an older or deleted version. A read with
  the quorum warning may always do so, except on the single writer's own node.
- A conflict copy of concurrent writes stays, even if the name is deleted.
- `rollback` may find no previous version after a replay, a wipe or a full disk.
- A write that failed may have taken effect, and so may be concurrent with the next one.
- A write with one copy is lost if all its known holders are wiped. A wiped node no longer knows its
  own writes, so its next one may conflict with them.
"""
