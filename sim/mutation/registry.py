"""The registry of all mutants, by name."""

from __future__ import annotations

from sim.mutation.membership import MEMBERSHIP
from sim.mutation.mutant import Mutant
from sim.mutation.records import RECORDS
from sim.mutation.regressions import REGRESSIONS
from sim.mutation.ring import RING
from sim.mutation.schedule import SCHEDULE
from sim.mutation.store import STORE
from sim.mutation.transfer import TRANSFER

MUTANTS: dict[str, Mutant] = {
    mutant.name: mutant
    for group in (MEMBERSHIP, REGRESSIONS, RING, RECORDS, SCHEDULE, TRANSFER, STORE)
    for mutant in group
}
