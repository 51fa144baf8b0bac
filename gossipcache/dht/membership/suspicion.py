"""A suspicion: the accusers of a member, and its time to refute (Lifeguard, LHA-Suspicion)."""

from __future__ import annotations

import math

from gossipcache.dht.membership.prober import INDIRECT_PROBES
from gossipcache.model.config import SwimConfig
from gossipcache.model.ids import NodeId
from gossipcache.protocol.messages.membership import Accusation

UNCONFIRMED_SUSPICION_FACTOR = 4.0
"""How many times longer than the minimum a suspicion lasts if nobody confirms it."""
DEATH_QUORUM = 2
"""A suspicion ends early when this many members accuse, at least one of them with the verdict
"dead". So no single member can have another one declared dead."""
MAX_REFUSAL_WITNESSES = 3
"""If the member refused this node's connection, up to this many other accusers shorten its time to
answer."""


class Suspicion:
    """The accusations against one incarnation of a member.

    The time to refute starts long. Each further accuser shortens it, logarithmically, down to a
    minimum. Refused connections shorten it to one probe interval.
    """

    def __init__(self, config: SwimConfig, live_count: int, now: float) -> None:
        self._started = now
        self._minimum_s = (
            config.suspicion_factor
            * max(1.0, (1 + math.log10(live_count)) / 2)
            * config.probe_interval_s
        )
        self._maximum_s = self._minimum_s * UNCONFIRMED_SUSPICION_FACTOR
        self._interval_s = config.probe_interval_s
        # This node and the subject itself do not count.
        self._confirmations = max(0, min(INDIRECT_PROBES, live_count - 2))
        self._accusations: dict[NodeId, Accusation] = {}
        self._refused_at: float | None = None
        self._looked_at: float | None = None

    def __contains__(self, accuser: NodeId) -> bool:
        return accuser in self._accusations

    @property
    def proofs(self) -> tuple[Accusation, ...]:
        """All accusations, those with "dead" first."""
        return tuple(sorted(self._accusations.values(), key=lambda one: one.verdict != "dead"))

    def is_news(self, accusation: Accusation) -> bool:
        """Whether this accusation is needed: from another accuser while there are few, or a further
        "dead" before there are `DEATH_QUORUM`."""
        known = self._accusations.get(NodeId(accusation.accuser))
        if accusation.verdict != "dead":
            return known is None and len(self._accusations) <= self._confirmations
        if known is not None and known.verdict == "dead":
            return False
        return len(self._deaths()) < DEATH_QUORUM

    def add(self, accusation: Accusation) -> None:
        """Counts an accusation with a valid signature."""
        self._accusations[NodeId(accusation.accuser)] = accusation

    def refused(self, now: float) -> None:
        """The member refused this node's own connection."""
        if self._refused_at is None:
            self._refused_at = now

    def answered(self, now: float) -> None:
        """The member answered this node. Its time to refute begins anew."""
        self._started = now
        self._refused_at = self._looked_at = None

    def looked(self, now: float) -> None:
        """This node probes the member once more before it declares it dead."""
        self._looked_at = now

    def next_step(self, me: NodeId) -> float:
        """When the last probe is due, or after it the declaration. A node that saw the failure
        itself probes in time for the end. A node that only heard of it first waits for the
        others."""
        deadline = self.deadline()
        if self._refused_at is not None:
            return deadline
        if self._looked_at is not None:
            return max(deadline, self._looked_at + self._interval_s)
        return deadline - self._interval_s if me in self else deadline

    @property
    def is_looked_at(self) -> bool:
        """Whether the last probe was made, so that only the declaration is left."""
        return self._looked_at is not None or self._refused_at is not None

    def deadline(self) -> float:
        """The member is declared dead at this time unless it refutes."""
        confirmed = max(0, len(self._accusations) - 1)
        if self._confirmations == 0:
            length_s = self._minimum_s
        else:
            share = math.log(confirmed + 1) / math.log(self._confirmations + 1)
            length_s = self._maximum_s - share * (self._maximum_s - self._minimum_s)
        deadline = self._started + max(length_s, self._minimum_s)
        if self._refused_at is not None:
            share = 1 / (1 + min(confirmed, MAX_REFUSAL_WITNESSES))
            deadline = min(deadline, self._refused_at + self._interval_s * share)
        return deadline

    def is_proven(self, me: NodeId) -> bool:
        """Whether enough members, with this node, say that the member is dead."""
        return len(self._deaths() | ({me} & self._accusations.keys())) >= DEATH_QUORUM

    def _deaths(self) -> set[NodeId]:
        """The accusers that say "dead"."""
        return {NodeId(one.accuser) for one in self._accusations.values() if one.verdict == "dead"}
