"""The simulated network.

Start with `host`, the network stack that a node uses. `stream` and `pipe` model its TCP, and
`datagrams` its UDP. `fabric` carries their packets, and `impairment` describes link faults.
"""
