"""Replicated task records: one CASPaxos register per task, stored on three schedulers.

Any node reads and writes through `client`, which is the place to start. The scheduler that receives
a request coordinates it (`server`, `proposer`) with the record's replicas (`acceptor`, `wal`).
`mutations` defines what a write may do, and `reconfiguration` moves records when schedulers join or
fail. `read_leases` saves the quorum read of a name that is read often.
"""
