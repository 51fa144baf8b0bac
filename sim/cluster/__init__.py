"""Simulated clusters that run the production node code in virtual time.

Start with `cluster`, the API that scenarios use. It builds on `fleet`, which starts and kills
nodes, and `machine`, which models a single host. `oracle` checks each operation against what
clients were promised (see `history`), and `invariants` checks the cluster as a whole.
"""
