"""Bugs in what a task is: writing, reading and copying its record."""

from __future__ import annotations

from sim.mutation.mutant import Mutant

RECORDS = (
    Mutant(
        name="commit-without-sync",
        breaks="a record that was acknowledged is gone when its replicas lose power",
        module="gossipcache.dht.records.wal",
        old="journal.write(changes)",
        new="journal.write(changes, sync=False)",
        scenarios=("replicas-power-loss",),
    ),
    Mutant(
        name="conflict-not-seen",
        breaks="two nodes import different content under one name, and both are told it stands",
        module="gossipcache.dht.records.mutations",
        old="        if not condition:\n",
        new="        if condition is None:\n",
        scenarios=("rival-imports",),
    ),
)
