"""A cache node: membership, records, scheduling and transfers, combined behind one interface.

Start with `node.Node`, which has a method for each command. `wiring` builds and runs the services,
and `context` holds what the commands share. `commands` implements the commands, `content` manages
local content, and `cluster` handles administration. All three reach other nodes through `members`.

All I/O goes through an `Env`, so the same code runs on a real machine and in the simulator.
"""
