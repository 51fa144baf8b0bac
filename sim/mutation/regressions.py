"""Mutants that reintroduce bugs reported in other systems, for the regression scenarios."""

from sim.mutation.mutant import Mutant

REGRESSION_MUTANTS = (
    Mutant(
        name="news-never-ends",
        breaks="leave messages are rebroadcast forever and waste CPU",
        module="gossipcache.dht.membership.broadcast",
        old="            if entry.transmits < max_transmits:",
        new="            if True:",
        scenarios=("consul-5928-gossip-storm",),
    ),
    Mutant(
        name="refutes-without-limit",
        breaks="repeated accusations make a member flood the cluster with refutations",
        module="gossipcache.dht.membership.state",
        old="        if now >= self._next_refutation_at:",
        new="        if True:",
        scenarios=("foca-25-tireless-accuser",),
    ),
    Mutant(
        name="called-seed-never-serves",
        breaks="a seed that is contacted before it reaches another seed never stores records",
        module="gossipcache.dht.membership.anti_entropy",
        old="        if is_joining:",
        new="        if False:",
        scenarios=("olric-243-split-at-start",),
    ),
    Mutant(
        name="first-seed-only",
        breaks="a new node never joins if its first seed is down",
        module="gossipcache.dht.membership.anti_entropy",
        old="        return missing\n",
        new="        return missing[:1]\n",
        scenarios=("temporal-9987-zombie-seeds",),
    ),
    Mutant(
        name="deaf-not-noticed",
        breaks="an isolated node lists the other members as alive for many minutes",
        module="gossipcache.dht.membership.swim",
        old="now - self._last_received_at",
        new="False and now - self._last_received_at",
        scenarios=("serf-627-isolated-node",),
    ),
    Mutant(
        name="dead-in-the-digest",
        breaks="nodes that remember different dead members run full syncs forever",
        module="gossipcache.dht.membership.table",
        old="        elif old.is_live:\n            self._digest -= old.digest_term",
        new="        elif old.is_live and member.is_live:\n"
        "            self._digest -= old.digest_term",
        scenarios=("ringpop-143-perpetual-full-sync",),
    ),
)
