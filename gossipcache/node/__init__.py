"""A cache node: membership, records, scheduling and transfers, combined behind one interface.

Start with `node.Node`, which has a method for each command. `wiring` builds and runs the services,
and gives each only the others that it uses. `commands` has a service for each command, `content`
those that manage local content, and `cluster` those for administration. All three reach other nodes
through `members`.

All I/O goes through an `Env`, so the same code runs on a real machine and in the simulator.
"""
