"""Mutants of record placement on the hash ring."""

from sim.mutation.mutant import Mutant

RING_MUTANTS = (
    Mutant(
        name="suspects-off-the-ring",
        breaks="records are rebalanced every time a member is briefly slow",
        module="gossipcache.dht.membership.member",
        old='return self.is_live and self.phase == "active"',
        new='return self.state == "alive" and self.phase == "active"',
        scenarios=("suspect-keeps-its-keys",),
    ),
    Mutant(
        name="replicas-not-distinct",
        breaks="the three replicas of a record are placed on only two nodes",
        module="gossipcache.dht.ring",
        old="            if owners[index] not in found:\n",
        new="            if True:\n",
        scenarios=("owner-and-replica-death",),
    ),
)
