"""Copy content between the user's files and the store.

For imports, start with `ingest` (files) and `ingest_tree` (directories). For exports, start with
`materialize`, which writes through `atomic_write` and cleans up with `leftovers`. `listing` defines
how a directory is encoded as a single byte stream. All of this code blocks, so a node runs it in
worker threads.
"""
