"""Invariants that every simulated cluster must satisfy.

Start with `oracle`, which models what clients were promised and checks each operation against
the model (see `history`). `monitor` checks safety during the run, and `final_checks` at its end.
"""
