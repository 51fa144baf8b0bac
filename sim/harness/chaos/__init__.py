"""Randomized fault injection under a client workload.

Start with `nemesis`, which drives a chaos run. `generators` and `picker` choose the faults and
their targets, and `workload` simulates the clients.
"""
