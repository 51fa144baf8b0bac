"""Count the random histories that violate each invariant of replay, or explain one of them."""

import argparse
import logging
import sys
from collections import defaultdict
from contextlib import nullcontext

from tests.dht.records.replay_model.cluster import run_history
from tests.dht.records.replay_model.history import (
    History,
    generate_history,
    parse_history,
    shrink_history,
)
from tests.dht.records.replay_model.mutants import MUTANTS, apply_mutant
from tests.dht.records.replay_model.oracle import COSTS, VIOLATIONS

MAX_LISTED_SEEDS = 8


def count_findings(seeds: range, step_count: int) -> bool:
    """Print how many histories had each violation and cost. Return whether all of them passed."""
    found: defaultdict[str, list[int]] = defaultdict(list)
    for seed in seeds:
        for finding in run_history(generate_history(seed, step_count)).findings:
            found[finding].append(seed)
    print(f"of {len(seeds)} histories of {step_count} steps:")
    for finding, meaning in (VIOLATIONS | COSTS).items():
        print(f"{len(found[finding]):6} {finding:12} {meaning}")
        if finding in VIOLATIONS and found[finding]:
            print(f"{'':19} seeds", *found[finding][:MAX_LISTED_SEEDS])
    return not any(found[finding] for finding in VIOLATIONS)


def explain_history(history: History) -> bool:
    """Print a history, which is shrunk first if it fails. Return whether it passed."""
    violations = run_history(history).findings & VIOLATIONS.keys()
    if violations:
        history = shrink_history(history, lambda item: violations <= run_history(item).findings)
    print(*run_history(history).log, sep="\n")
    print(
        f"{', '.join(sorted(violations)) or 'passes'}: --show {history.seed} --script '{history}'"
    )
    return not violations


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--histories", type=int, default=1000)
    parser.add_argument("--steps", type=int, default=60)
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--mutant", choices=MUTANTS, help="run with this bug in the product")
    parser.add_argument("--show", type=int, metavar="SEED", help="shrink and print one history")
    parser.add_argument("--script", help="the history to show, such as 'SS a:import b:stop'")
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    with apply_mutant(options.mutant) if options.mutant else nullcontext():
        if options.script is not None:
            has_passed = explain_history(parse_history(options.script, options.show or 0))
        elif options.show is not None:
            has_passed = explain_history(generate_history(options.show, options.steps))
        else:
            seeds = range(options.first_seed, options.first_seed + options.histories)
            has_passed = count_findings(seeds, options.steps)
    sys.exit(0 if has_passed else 1)


if __name__ == "__main__":
    main()
