"""Random histories of one name, run through the product's replay rules and checked by an oracle.

    python -m tests.dht.records.replay_model --help

Each machine runs the real `Publisher`, `Deleter`, `Copier`, `Resolver`, `Reconciler`, `Replayer`,
`ConflictKeeper` and `RecordClient`, and every write passes through `RecordMutation`. The rest is
modeled, which makes a history far cheaper than in the simulator:

- A quorum operation is atomic, and commands do not overlap.
- Background work runs only as a step of the history, so it may be late by any amount.
- A degraded read sees the replicas within reach, and the offer that each holder would make now.
- `forget` starts an epoch from the newest record within reach, or from none.
- The store is a list of references. Content is never missing or damaged, and never expires.
- A conflict copy is only noted. It is not a name with a record and faults of its own.

`history` generates the steps, `cluster` executes them on `machine`s, and `oracle` judges them.
"""
