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
MAX_REFUSAL_CONFIRMATIONS = 3
"""If the member refused this node's connection, up to this many other accusers shorten its time to
answer."""


class Suspicion:
    """The accusations against one incarnation of a member.

    The time to refute starts long. Each further accuser shortens it, logarithmically, down to a
    minimum. Refused connections shorten it to one probe interval.
    """

    def __init__(self, config: SwimConfig, live_count: int, now: float) -> None:
        self._started_at = now
        self._min_timeout_s = (
            config.suspicion_factor
            * max(1.0, (1 + math.log10(live_count)) / 2)
            * config.probe_interval_s
        )
        self._max_timeout_s = self._min_timeout_s * UNCONFIRMED_SUSPICION_FACTOR
        self._probe_interval_s = config.probe_interval_s
        # This node and the subject itself do not count.
        self._expected_confirmations = max(0, min(INDIRECT_PROBES, live_count - 2))
        self._accusations: dict[NodeId, Accusation] = {}
        self._refused_at: float | None = None
        self._final_probe_at: float | None = None

    def __contains__(self, accuser: NodeId) -> bool:
        return accuser in self._accusations

    @property
    def accusations(self) -> tuple[Accusation, ...]:
        """All accusations, those with "dead" first."""
        return tuple(
            sorted(self._accusations.values(), key=lambda accusation: accusation.verdict != "dead")
        )

    def is_informative(self, accusation: Accusation) -> bool:
        """Whether this accusation is needed: from another accuser while there are few, or a further
        "dead" before there are `DEATH_QUORUM`."""
        known = self._accusations.get(NodeId(accusation.accuser))
        if accusation.verdict != "dead":
            return known is None and len(self._accusations) <= self._expected_confirmations
        if known is not None and known.verdict == "dead":
            return False
        return len(self._find_death_accusers()) < DEATH_QUORUM

    def add(self, accusation: Accusation) -> None:
        """Counts an accusation with a valid signature."""
        self._accusations[NodeId(accusation.accuser)] = accusation

    def record_refusal(self, now: float) -> None:
        """The member refused this node's own connection."""
        if self._refused_at is None:
            self._refused_at = now

    def restart_timeout(self, now: float) -> None:
        """The member answered this node. Its time to refute begins anew."""
        self._started_at = now
        self._refused_at = self._final_probe_at = None

    def record_final_probe(self, now: float) -> None:
        """This node probes the member once more before it declares it dead."""
        self._final_probe_at = now

    def next_timeout(self, me: NodeId) -> float:
        """When the last probe is due, or after it the declaration. A node that saw the failure
        itself probes in time for the end. A node that only heard of it first waits for the
        others."""
        deadline = self.deadline()
        if self._refused_at is not None:
            return deadline
        if self._final_probe_at is not None:
            return max(deadline, self._final_probe_at + self._probe_interval_s)
        return deadline - self._probe_interval_s if me in self else deadline

    @property
    def is_final_probe_sent(self) -> bool:
        """Whether the last probe was made, so that only the declaration is left."""
        return self._final_probe_at is not None or self._refused_at is not None

    def deadline(self) -> float:
        """The member is declared dead at this time unless it refutes."""
        confirmations = max(0, len(self._accusations) - 1)
        if self._expected_confirmations == 0:
            timeout_s = self._min_timeout_s
        else:
            fraction = math.log(confirmations + 1) / math.log(self._expected_confirmations + 1)
            timeout_s = self._max_timeout_s - fraction * (self._max_timeout_s - self._min_timeout_s)
        deadline = self._started_at + max(timeout_s, self._min_timeout_s)
        if self._refused_at is not None:
            fraction = 1 / (1 + min(confirmations, MAX_REFUSAL_CONFIRMATIONS))
            deadline = min(deadline, self._refused_at + self._probe_interval_s * fraction)
        return deadline

    def has_death_quorum(self, me: NodeId) -> bool:
        """Whether enough members, with this node, say that the member is dead."""
        return len(self._find_death_accusers() | ({me} & self._accusations.keys())) >= DEATH_QUORUM

    def _find_death_accusers(self) -> set[NodeId]:
        """The accusers that say "dead"."""
        return {
            NodeId(accusation.accuser)
            for accusation in self._accusations.values()
            if accusation.verdict == "dead"
        }
