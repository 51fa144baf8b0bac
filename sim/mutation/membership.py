"""Mutants of failure detection and membership state."""

from sim.mutation.mutant import Mutant

MEMBERSHIP_MUTANTS = (
    Mutant(
        name="refuted-without-raising",
        breaks="a node that was falsely declared dead never rejoins",
        module="gossipcache.dht.membership.state",
        old="        incarnation = me.incarnation + 1\n        if self._max_foreign_incarnation",
        new="        incarnation = me.incarnation\n        if self._max_foreign_incarnation",
        scenarios=("suspect-keeps-its-keys", "pause"),
    ),
    Mutant(
        name="dead-not-retried",
        breaks="the sides of a partition never merge again once they have forgotten each other",
        module="gossipcache.dht.membership.anti_entropy",
        old="        dead = self.table.choose_dead_scheduler()",
        new="        dead = None",
        scenarios=("mutual-forget",),
    ),
    Mutant(
        name="absent-not-redialed",
        breaks="a cluster that was split for longer than it remembers never merges again",
        module="gossipcache.dht.membership.service",
        old="self._start_background_task(self._push_pull.redial, address)",
        new="pass",
        scenarios=("partition-merge",),
    ),
    Mutant(
        name="suspicion-never-expires",
        breaks="an unresponsive member stays suspect forever",
        module="gossipcache.dht.membership.swim",
        old="                self.state.on_suspicion_timeout(node, now)",
        new="                pass",
        scenarios=("suspect-keeps-its-keys",),
    ),
    Mutant(
        name="old-accusation-counts",
        breaks="stale accusations kill a member that has already refuted them",
        module="gossipcache.dht.membership.state",
        old="current.incarnation != accusation.incarnation",
        new="current.incarnation < accusation.incarnation",
        scenarios=("false-accuser",),
    ),
    Mutant(
        name="single-accuser-kills",
        breaks="one malicious member can declare any other member dead",
        module="gossipcache.dht.membership.suspicion",
        old="DEATH_QUORUM = 2",
        new="DEATH_QUORUM = 1",
        scenarios=("false-accuser",),
    ),
    Mutant(
        name="dead-forgotten-at-once",
        breaks="a dead member is never retried, and its stale record resurrects it",
        module="gossipcache.dht.membership.state",
        old='with_state("dead"))\n        self.timers.set(("forget", node), now + ',
        new='with_state("dead"))\n        self.timers.set(("forget", node), now + 0 * ',
        scenarios=("mutual-forget",),
    ),
    Mutant(
        name="older-record-replaces-newer",
        breaks="delayed gossip reverts a member to an older incarnation",
        module="gossipcache.dht.membership.state",
        old="and member.incarnation <= current.incarnation:",
        new="and member.incarnation == current.incarnation:",
        scenarios=("pause",),
    ),
    Mutant(
        name="record-not-verified",
        breaks="any member can change another's address with a forged record",
        module="gossipcache.dht.membership.member",
        old="        self.verify(signed, MEMBER_DOMAIN)\n",
        new="",
        scenarios=("forged-records",),
    ),
    Mutant(
        name="accusation-not-verified",
        breaks="a member can kill any other by forging accusations from third parties",
        module="gossipcache.dht.membership.member",
        old="        self.verify(Signed(payload, accuser_key, accusation.signature), "
        "ACCUSATION_DOMAIN)\n",
        new="",
        scenarios=("false-accuser",),
    ),
    Mutant(
        name="first-address-kept",
        breaks="a node becomes unreachable after changing its address",
        module="gossipcache.dht.membership.state",
        old="        self._store_member(member)\n        if rebroadcast:\n"
        "            self.queue.add_record(node, member.record)",
        new="        from dataclasses import replace\n"
        "        self._store_member(replace(member, addresses=current.addresses))\n"
        "        if rebroadcast:\n"
        "            self.queue.add_record(node, member.record)",
        scenarios=("moved-node",),
    ),
    Mutant(
        name="goodbye-not-heard",
        breaks="a graceful leave is treated as a crash",
        module="gossipcache.dht.membership.member",
        old='state="left" if payload.phase == "left" else "alive"',
        new='state="alive"',
        scenarios=("leave",),
    ),
    Mutant(
        name="earlier-life-not-outbid",
        breaks="a node cannot rejoin after restarting with its clock set back",
        module="gossipcache.dht.membership.state",
        old="            if member.incarnation >= self.me.incarnation:\n",
        new="            if False:\n",
        scenarios=("clock-behind",),
    ),
)
