"""Invariants that every simulated cluster must satisfy.

`monitor` checks safety during the run, and `final_checks` at its end. `causality` judges the
replay of offline writes. `swarms` checks that readers find each other after a fault.
"""
