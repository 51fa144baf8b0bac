"""Bugs in who is held for alive, and what of."""

from __future__ import annotations

from sim.mutation.mutant import Mutant

MEMBERSHIP = (
    Mutant(
        name="refuted-without-raising",
        breaks="a node that was called dead by mistake never comes back",
        module="gossipcache.dht.membership.state",
        old="        incarnation = me.incarnation + 1\n        if self._max_foreign_incarnation",
        new="        incarnation = me.incarnation\n        if self._max_foreign_incarnation",
        scenarios=("suspect-keeps-its-keys", "pause"),
    ),
    Mutant(
        name="dead-not-retried",
        breaks="two halves of a cluster never meet again once the seeds are gone",
        module="gossipcache.dht.membership.anti_entropy",
        old="        dead = self._table.choose_dead_scheduler()",
        new="        dead = None",
        scenarios=("partition-without-seeds",),
    ),
    Mutant(
        name="suspicion-never-expires",
        breaks="a silent member stays suspect for ever",
        module="gossipcache.dht.membership.swim",
        old="                self.state.on_suspicion_timeout(NodeId(node), now)",
        new="                pass",
        scenarios=("suspect-keeps-its-keys",),
    ),
    Mutant(
        name="old-accusation-counts",
        breaks="a member that has refuted is killed by rumours about its earlier incarnation",
        module="gossipcache.dht.membership.state",
        old="current.incarnation != accusation.incarnation",
        new="current.incarnation < accusation.incarnation",
        scenarios=("false-accuser",),
    ),
    Mutant(
        name="single-accuser-kills",
        breaks="one lying member declares any other dead",
        module="gossipcache.dht.membership.suspicion",
        old="DEATH_QUORUM = 2",
        new="DEATH_QUORUM = 1",
        scenarios=("false-accuser",),
    ),
    Mutant(
        name="dead-forgotten-at-once",
        breaks="a member that died is not tried again, and its old record brings it back",
        module="gossipcache.dht.membership.state",
        old='with_state("dead"))\n        self._timers.set(("forget", node), now + ',
        new='with_state("dead"))\n        self._timers.set(("forget", node), now + 0 * ',
        scenarios=("partition-without-seeds",),
    ),
    Mutant(
        name="older-record-replaces-newer",
        breaks="late rumours set a member back to what it was before",
        module="gossipcache.dht.membership.state",
        old="elif member.incarnation > current.incarnation:",
        new="elif member.incarnation != current.incarnation:",
        scenarios=("pause",),
    ),
    Mutant(
        name="record-not-verified",
        breaks="any member re-addresses any other by a record that it made up",
        module="gossipcache.dht.membership.member",
        old="        self.verify(signed, MEMBER_DOMAIN)\n",
        new="",
        scenarios=("forged-records",),
    ),
    Mutant(
        name="accusation-not-verified",
        breaks="one member accuses in the names of others, and so kills whom it likes",
        module="gossipcache.dht.membership.member",
        old="            self.verify(Signed(payload, accuser_key, accusation.signature), "
        "ACCUSATION_DOMAIN)\n",
        new="",
        scenarios=("false-accuser",),
    ),
    Mutant(
        name="first-address-kept",
        breaks="a node that moved to another address is not reached any more",
        module="gossipcache.dht.membership.state",
        old="        self._store_member(member)\n        if rebroadcast:\n"
        "            self.queue.add_record(node, member.record)",
        new="        from dataclasses import replace\n"
        "        self._store_member(replace(member, address=current.address))\n        if rebroadcast:\n"
        "            self.queue.add_record(node, member.record)",
        scenarios=("moved-node",),
    ),
    Mutant(
        name="goodbye-not-heard",
        breaks="a node that left in order is missed as if it had crashed",
        module="gossipcache.dht.membership.member",
        old='state="left" if payload.phase == "left" else "alive"',
        new='state="alive"',
        scenarios=("leave",),
    ),
    Mutant(
        name="earlier-life-not-outbid",
        breaks="a node whose clock went back is not believed any more after a restart",
        module="gossipcache.dht.membership.state",
        old="            if member.incarnation >= self.me.incarnation:\n",
        new="            if False:\n",
        scenarios=("clock-behind",),
    ),
)
