"""A model of eviction and `drain` for one blob, small enough to explore every interleaving.

It has the steps of `gossipcache.node.copies.confirmations`. Each machine answers atomically,
because a delayed response is the same as a delayed decision. An attempt may be abandoned at any
point, which stands for a timeout, a tie or a crash.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal, NamedTuple

Mutant = Literal["mark after asking", "reuse responses", "count draining machines"]
Role = Literal["evicts", "drains", "stays"]

_ROLES: dict[str, Role] = {"e": "evicts", "d": "drains", "s": "stays"}


class Machine(NamedTuple):
    """The state of one machine. Other machines are identified by their positions."""

    role: Role
    has_copy: bool
    phase: Literal["idle", "asking", "gone"] = "idle"
    confirmed_by: frozenset[int] = frozenset()
    known_draining: frozenset[int] = frozenset()

    @property
    def is_leaving(self) -> bool:
        return self.role == "drains" and self.phase != "idle"

    def discard_responses(self) -> Machine:
        return self._replace(confirmed_by=frozenset(), known_draining=frozenset())


State = tuple[Machine, ...]


class Outcome(NamedTuple):
    """The number of reachable states, and of those among them that are faulty."""

    state_count: int
    unsafe_count: int
    """States with no copy, or with fewer than are required and than machines stay."""
    stuck_count: int
    """States from which some drain can never finish, or a spare copy can never be evicted."""


@dataclass(frozen=True)
class EvictionModel:
    """The protocol for a file that requires `copies` copies, optionally with one rule broken."""

    copies: int
    mutant: Mutant | None = None

    def explore(self, setup: str) -> Outcome:
        """Visit every reachable state.

        `setup` has the initial of each machine's role, as a capital if it starts with a copy.
        """
        start = tuple(Machine(_ROLES[letter.lower()], letter.isupper()) for letter in setup)
        predecessors: dict[State, list[State]] = {start: []}
        states = [start]
        for state in states:  # The list grows during iteration.
            for successor in self._iter_successors(state):
                if successor not in predecessors:
                    states.append(successor)
                predecessors.setdefault(successor, []).append(state)

        pending = list(filter(self._is_finished, states))
        can_finish = set(pending)
        while pending:
            found = set(predecessors[pending.pop()]) - can_finish
            can_finish |= found
            pending += found
        unsafe_count = sum(map(self._is_unsafe, states))
        return Outcome(len(states), unsafe_count, len(states) - len(can_finish))

    def _iter_successors(self, state: State) -> Iterator[State]:
        for position, machine in enumerate(state):
            has_work = machine.role == "drains" or (machine.role == "evicts" and machine.has_copy)
            if machine.phase == "idle" and has_work:
                yield _update(state, position, machine._replace(phase="asking"))
            if machine.phase != "asking":
                continue
            yield _update(state, position, self._abandon_attempt(machine))
            for other in range(len(state)):
                if other != position:
                    yield from self._iter_exchanges(state, position, other)
            if self._may_drop(machine, other_count=len(state) - 1):
                dropped = Machine(machine.role, False, "gone" if machine.is_leaving else "idle")
                yield _update(state, position, dropped)

    def _abandon_attempt(self, machine: Machine) -> Machine:
        if machine.role == "drains":
            return machine.discard_responses()  # It stays marked until it exits.
        if self.mutant == "reuse responses":
            return machine._replace(phase="idle")
        return machine.discard_responses()._replace(phase="idle")

    def _iter_exchanges(self, state: State, position: int, other: int) -> Iterator[State]:
        """Yield the results of each request that one machine can send to another."""
        asker, responder = state[position], state[other]
        if asker.role == "drains" and responder.is_leaving:
            if self.mutant != "count draining machines":
                informed = asker._replace(
                    confirmed_by=asker.confirmed_by - {other},
                    known_draining=asker.known_draining | {other},
                )
                yield _update(state, position, informed)
        elif asker.role == "drains" and asker.has_copy and not responder.has_copy:
            yield _update(state, other, responder._replace(has_copy=True))
        is_marked = responder.phase != "idle" and self.mutant != "mark after asking"
        if responder.has_copy and not is_marked and other not in asker.known_draining:
            confirmed = asker._replace(confirmed_by=asker.confirmed_by | {other})
            yield _update(state, position, confirmed)

    def _may_drop(self, machine: Machine, other_count: int) -> bool:
        required_count = self.copies
        if machine.role == "drains":
            staying_count = other_count - len(machine.known_draining)
            required_count = max(1, min(self.copies, staying_count))
        return not machine.has_copy or len(machine.confirmed_by) >= required_count

    def _is_unsafe(self, state: State) -> bool:
        staying_count = sum(not machine.is_leaving for machine in state)
        return _count_copies(state) < max(1, min(self.copies, staying_count))

    def _is_finished(self, state: State) -> bool:
        if any(machine.role == "drains" and machine.phase != "gone" for machine in state):
            return False
        never_evicting_count = sum(machine.role == "stays" for machine in state)
        return _count_copies(state) <= max(self.copies, never_evicting_count)


def _count_copies(state: State) -> int:
    return sum(machine.has_copy for machine in state)


def _update(state: State, position: int, machine: Machine) -> State:
    return (*state[:position], machine, *state[position + 1 :])
