"""Invariants that every simulated cluster must satisfy.

Start with `oracle`, which models what clients were promised and checks each operation against
the model. `monitor` checks safety during the run, and `final_checks` checks the state at its end.
"""
