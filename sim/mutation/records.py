"""Mutants of record storage and conditional writes."""

from __future__ import annotations

from sim.mutation.mutant import Mutant

RECORD_MUTANTS = (
    Mutant(
        name="commit-without-sync",
        breaks="an acknowledged record is lost when its replicas lose power",
        module="gossipcache.dht.records.wal",
        old="journal.write(changes)",
        new="journal.write(changes, sync=False)",
        scenarios=("replicas-power-loss",),
    ),
    Mutant(
        name="conflict-not-seen",
        breaks="two conflicting imports under the same name both succeed",
        module="gossipcache.dht.records.mutations",
        old='    if condition not in ("any", old.digest,',
        new='    if condition not in ("", "any", old.digest,',
        scenarios=("rival-imports",),
    ),
)
