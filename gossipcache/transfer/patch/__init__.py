"""Patches, which rebuild a version of a task from the version before it (its *base*).

`layout` defines the file format and `codecs` the encoding of each unit. `encoder` and `writer`
create a patch, and `decoder` applies a chain of them. `route` finds the chain for a download.

Only `layout` and `route` may be imported at startup, because the others need NumPy.
"""
