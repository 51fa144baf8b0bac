"""The registry of all mutants, by name."""

from sim.mutation.membership import MEMBERSHIP_MUTANTS
from sim.mutation.mutant import Mutant
from sim.mutation.read_leases import READ_LEASE_MUTANTS
from sim.mutation.records import RECORD_MUTANTS
from sim.mutation.regressions import REGRESSION_MUTANTS
from sim.mutation.replays import REPLAY_MUTANTS
from sim.mutation.ring import RING_MUTANTS
from sim.mutation.schedule import SCHEDULER_MUTANTS
from sim.mutation.snapshots import SNAPSHOT_MUTANTS
from sim.mutation.spread import SPREAD_MUTANTS
from sim.mutation.store import STORE_MUTANTS
from sim.mutation.transfer import TRANSFER_MUTANTS
from sim.mutation.versions import VERSION_MUTANTS

MUTANTS: dict[str, Mutant] = {
    mutant.name: mutant
    for group in (
        MEMBERSHIP_MUTANTS,
        REGRESSION_MUTANTS,
        RING_MUTANTS,
        RECORD_MUTANTS,
        READ_LEASE_MUTANTS,
        REPLAY_MUTANTS,
        SCHEDULER_MUTANTS,
        TRANSFER_MUTANTS,
        SPREAD_MUTANTS,
        SNAPSHOT_MUTANTS,
        STORE_MUTANTS,
        VERSION_MUTANTS,
    )
    for mutant in group
}
