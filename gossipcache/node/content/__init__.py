"""Acquiring, replicating and evicting the content that a node stores.

Start with `fetch`, which resolves a name to its current manifest and downloads the content.
`inline_fetch` is its shortcut for small files, and `availability` explains why a fetch failed.
`replication` and `replication_queue` maintain the requested number of copies. `eviction`,
`maintenance` and `import_recovery` clean up the store.
"""
