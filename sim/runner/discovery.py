"""Find scenarios by importing every module in `sim.scenarios`."""

import pkgutil
from importlib import import_module

import sim.scenarios
from gossipcache.errors import UsageError
from sim.harness.registry import SCENARIOS, Scenario


def load_scenarios() -> dict[str, Scenario]:
    """Return all scenarios, sorted by name."""
    for module in pkgutil.iter_modules(sim.scenarios.__path__, "sim.scenarios."):
        import_module(module.name)
    return dict(sorted(SCENARIOS.items()))


def find_scenario(name: str) -> Scenario:
    """Return the scenario called `name`, or raise `UsageError`."""
    known = load_scenarios()
    if name not in known:
        raise UsageError(f"unknown scenario: {name!r}", "run 'python -m sim list'")
    return known[name]
