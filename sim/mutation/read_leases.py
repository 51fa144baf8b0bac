"""Mutants of read leases."""

from sim.mutation.mutant import Mutant

READ_LEASE_MUTANTS = (
    Mutant(
        name="lease-not-recalled",
        breaks="a reader with a lease gets the old content after a replace",
        module="gossipcache.dht.records.read_leases.server",
        old="yield record.last_manifest.manifest.cid",
        new="yield from ()",
        scenarios=("read-leases",),
    ),
    Mutant(
        name="lease-not-waited-out",
        breaks="a reader that cannot hear the recall gets the old content",
        module="gossipcache.dht.records.read_leases.grantor",
        old="trio.move_on_at(grant.expires_at)",
        new="trio.move_on_after(0.1)",
        scenarios=("read-leases",),
    ),
    Mutant(
        name="lease-forgotten-by-restart",
        breaks="a reader gets the old content after the schedulers have restarted",
        module="gossipcache.dht.records.read_leases.server",
        old="self.grantor.assume_forgotten_grants()",
        new="pass",
        scenarios=("read-leases-schedulers",),
    ),
    Mutant(
        name="lease-not-returned",
        breaks="a write waits for the lease of a node that has stopped",
        module="gossipcache.dht.records.read_leases.grantor",
        old="if grant.lessee == lessee:",
        new="if False:",
        scenarios=("read-leases-returned",),
    ),
    Mutant(
        name="lease-outlives-ring",
        breaks="a reader gets the old content of a name that has moved to other schedulers",
        module="gossipcache.dht.records.read_leases.grantor",
        old="is_other_ring = ring_id != self._ring_id",
        new="is_other_ring = False",
        scenarios=("read-leases-schedulers",),
    ),
)
