"""A simulated file system with crash semantics and fault injection.

Start with `disk`, which resolves paths and opens the handles in `file` and `directory`. All three
change inodes through `volume`. `inodes` tracks which changes are durable, and `defects` implements
torn, lost and misdirected writes.
"""
