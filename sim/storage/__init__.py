"""A simulated file system with crash semantics and fault injection.

Start with `disk`. `inodes` tracks which changes are durable, and `defects` implements torn, lost
and misdirected writes.
"""
