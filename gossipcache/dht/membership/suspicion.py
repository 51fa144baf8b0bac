"""Compute how long a suspected member has to refute the suspicion (Lifeguard, LHA-Suspicion)."""

import math

from gossipcache.dht.membership.prober import INDIRECT_PROBE_COUNT
from gossipcache.model.config import SwimConfig
from gossipcache.model.ids import NodeId
from gossipcache.protocol.messages.membership import Accusation

UNCONFIRMED_SUSPICION_FACTOR = 4.0
"""The ratio of the maximum suspicion timeout, used without confirmations, to the minimum."""
DEATH_QUORUM = 2
"""The number of accusers needed to declare a member dead before the timeout.

At least one of them must have issued a "dead" verdict. A quorum above one keeps a single malicious
member from evicting others.
"""
MAX_REFUSAL_CONFIRMATIONS = 3
"""After a refused connection, at most this many confirmations shorten the timeout further."""


class Suspicion:
    """The accusations against one incarnation of a member.

    The timeout starts at its maximum and shrinks logarithmically with each independent
    confirmation. A refused connection cuts it to at most one probe interval.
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
        # Neither the first accuser nor the suspect can confirm.
        self._expected_confirmations = max(0, min(INDIRECT_PROBE_COUNT, live_count - 2))
        self._accusations: dict[NodeId, Accusation] = {}
        self._refused_at: float | None = None
        self._final_probe_at: float | None = None

    def __contains__(self, accuser: NodeId) -> bool:
        return accuser in self._accusations

    @property
    def accusations(self) -> tuple[Accusation, ...]:
        """The accusations, with "dead" verdicts first."""
        return tuple(
            sorted(self._accusations.values(), key=lambda accusation: accusation.verdict != "dead")
        )

    def needs_accusation(self, accusation: Accusation) -> bool:
        """Return whether `accusation` adds a confirmation or "dead" verdict that we still need."""
        known = self._accusations.get(accusation.accuser)
        if accusation.verdict != "dead":
            return known is None and len(self._accusations) <= self._expected_confirmations
        if known is not None and known.verdict == "dead":
            return False
        return len(self._find_death_accusers()) < DEATH_QUORUM

    def add(self, accusation: Accusation) -> None:
        """Add an accusation whose signature has been verified."""
        self._accusations[accusation.accuser] = accusation

    def record_connection_refused(self, now: float) -> None:
        """Record that the suspect refused our connection."""
        if self._refused_at is None:
            self._refused_at = now

    def restart_timeout(self, now: float) -> None:
        """Restart the timeout, because the suspect has responded to us."""
        self._started_at = now
        self._refused_at = self._final_probe_at = None

    def record_final_probe(self, now: float) -> None:
        self._final_probe_at = now

    def next_timeout(self, me: NodeId) -> float:
        """Return the time at which to send the final probe, or to declare the suspect dead.

        A node that observed the failure itself probes early enough to finish by the deadline. A
        node that only heard about the failure waits until the deadline, so that the others probe
        first.
        """
        deadline = self.compute_deadline()
        if self._refused_at is not None:
            return deadline
        if self._final_probe_at is not None:
            return max(deadline, self._final_probe_at + self._probe_interval_s)
        return deadline - self._probe_interval_s if me in self else deadline

    @property
    def is_final_probe_sent(self) -> bool:
        """Whether the final probe has been sent, or made unnecessary by a refused connection."""
        return self._final_probe_at is not None or self._refused_at is not None

    def compute_deadline(self) -> float:
        """Return the time by which the suspect must refute."""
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
        """Return whether the "dead" verdicts, plus any accusation by `me`, form a quorum."""
        return len(self._find_death_accusers() | ({me} & self._accusations.keys())) >= DEATH_QUORUM

    def _find_death_accusers(self) -> set[NodeId]:
        return {
            accusation.accuser
            for accusation in self._accusations.values()
            if accusation.verdict == "dead"
        }
