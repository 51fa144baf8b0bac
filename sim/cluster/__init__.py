"""Simulated clusters that run the production node code in virtual time.

Start with `cluster`, the API that scenarios use. It builds on `fleet`, which starts and kills
nodes, and `machine`, which models a single host. `invariants` checks the results.
"""
