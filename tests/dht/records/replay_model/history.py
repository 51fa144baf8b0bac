"""The commands and faults of a history, and their notation."""

import random
from collections.abc import Callable
from dataclasses import dataclass, replace

MACHINE_NAMES = "abcde"
SCHEDULER, PEER, FORGER = "S", "P", "F"
"""A peer may replace only its own writes. A forger is a peer whose contexts claim all others."""

WEIGHTS = {
    "import": 6,
    "replace": 14,
    "burst": 1,  # More replaces than a record's history has entries.
    "import_again": 1,  # A plain import of the bytes that the name has.
    "extend": 1,  # The same, with a longer TTL.
    "delete": 6,
    "rollback": 4,
    "export": 14,
    "replay": 8,
    "replay_once": 5.6,  # Interrupted after one write.
    "replay_until_copied": 2.4,  # Interrupted before the record learns of a conflict copy.
    "stop": 5,
    "split": 5,
    "heal": 6,
    "forget": 1.5,
    "forget_record": 0.5,  # On a ring of five, none of the survivors may be a replica.
    "right_clock": 1,
    "slow_clock": 0.5,
    "fast_clock": 0.5,
    "drop": 1,  # `delete --local --force`
    "wipe": 1,
    "delete_copies": 2,
    "purge": 1,
}
START_PROBABILITY = 0.3
LATE_OFFER_PROBABILITY = 0.2
FORGER_PROBABILITY = 0.3


@dataclass(frozen=True)
class Step:
    """A command on a machine, written `a:export` or `a:export:bc`."""

    machine: str
    command: str
    others: str = ""
    """For `split`, one side. Otherwise, the machines whose offers have not arrived yet."""

    def __str__(self) -> str:
        return f"{self.machine}:{self.command}:{self.others}".removesuffix(":")


@dataclass(frozen=True)
class History:
    """A cluster and what happens to it, written `SSP a:import b:stop`."""

    roles: str
    steps: tuple[Step, ...]
    seed: int = 0
    """Determines the branches, and the order in which the machines replay at the end."""

    def __str__(self) -> str:
        return " ".join([self.roles, *map(str, self.steps)])


def parse_history(script: str, seed: int = 0) -> History:
    roles, *words = script.split()
    return History(roles, tuple(Step(*word.split(":")) for word in words), seed)


def generate_history(seed: int, step_count: int) -> History:
    rng = random.Random(seed)
    roles = _draw_roles(rng)
    names = MACHINE_NAMES[: len(roles)]
    stopped: set[str] = set()
    steps = []
    for _ in range(step_count):
        machine = rng.choice(names)
        if machine in stopped:
            if rng.random() < START_PROBABILITY:
                stopped.remove(machine)
                steps.append(Step(machine, "start"))
            continue
        (command,) = rng.choices(list(WEIGHTS), list(WEIGHTS.values()))
        if command == "stop":
            stopped.add(machine)
        probability = 0.5 if command == "split" else LATE_OFFER_PROBABILITY
        others = "".join(name for name in names if rng.random() < probability)
        steps.append(Step(machine, command, others))
    return History(roles, tuple(steps), seed)


def _draw_roles(rng: random.Random) -> str:
    count = rng.randint(2, len(MACHINE_NAMES))
    roles = (SCHEDULER * rng.randint(2, count)).ljust(count, PEER)
    if roles.endswith(PEER) and rng.random() < FORGER_PROBABILITY:
        return roles[:-1] + FORGER
    return roles


def shrink_history(history: History, is_failing: Callable[[History], bool]) -> History:
    """Simplify a history for as long as it keeps failing, like Zeller's delta debugging."""
    length = len(history.steps) // 2
    while length > 1:
        history = _remove_runs(history, length, is_failing)
        length //= 2
    while True:
        simpler = _remove_late_offers(_remove_runs(history, 1, is_failing), is_failing)
        if simpler == history:
            return history
        history = simpler


def _remove_runs(history: History, length: int, is_failing: Callable[[History], bool]) -> History:
    for start in range(len(history.steps) - length, -1, -length):
        steps = history.steps[:start] + history.steps[start + length :]
        candidate = replace(history, steps=steps)
        if is_failing(candidate):
            history = candidate
    return history


def _remove_late_offers(history: History, is_failing: Callable[[History], bool]) -> History:
    for position, step in enumerate(history.steps):
        steps = list(history.steps)
        steps[position] = replace(step, others="")
        candidate = replace(history, steps=tuple(steps))
        if step.others and is_failing(candidate):
            history = candidate
    return history
