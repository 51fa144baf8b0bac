"""The simulated network.

Start with `fabric`, which connects hosts. `stream` and `pipe` model TCP, `datagrams` models UDP,
and `impairment` describes link faults.
"""
