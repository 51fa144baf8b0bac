"""Bugs that others had in the field: remedies taken out that scenarios named after them show."""

from __future__ import annotations

from sim.mutation.mutant import Mutant

FIELD = (
    Mutant(
        name="news-never-ends",
        breaks="goodbyes go round and round, and processors are busy with gossip",
        module="gossipcache.dht.membership.broadcast",
        old="            if entry.transmits < max_transmits:",
        new="            if True:",
        scenarios=("consul-5928-gossip-storm",),
    ),
    Mutant(
        name="refutes-without-limit",
        breaks="one who accuses another again and again makes it flood the cluster",
        module="gossipcache.dht.membership.state",
        old="        if now >= self._next_refutation_at:",
        new="        if True:",
        scenarios=("foca-25-tireless-accuser",),
    ),
    Mutant(
        name="called-seed-never-serves",
        breaks="a seed that others called before it found another keeps no records, for good",
        module="gossipcache.dht.membership.anti_entropy",
        old="        if is_joining:",
        new="        if False:",
        scenarios=("olric-243-split-at-start",),
    ),
    Mutant(
        name="first-seed-only",
        breaks="a newcomer whose first seed is gone stays alone",
        module="gossipcache.dht.membership.anti_entropy",
        old="        for seed in missing:",
        new="        for seed in missing[:1]:",
        scenarios=("temporal-9987-zombie-seeds",),
    ),
    Mutant(
        name="deaf-not-noticed",
        breaks="a node that is cut off from everybody shows the others as alive for many minutes",
        module="gossipcache.dht.membership.swim",
        old="now - self._last_received_at",
        new="False and now - self._last_received_at",
        scenarios=("serf-627-isolated-node",),
    ),
    Mutant(
        name="dead-in-the-digest",
        breaks="nodes that remember other dead send each other their whole views for ever",
        module="gossipcache.dht.membership.table",
        old="        elif old.is_live:\n            self._digest -= old.digest_term",
        new="        elif old.is_live and member.is_live:\n            self._digest -= old.digest_term",
        scenarios=("ringpop-143-perpetual-full-sync",),
    ),
)
