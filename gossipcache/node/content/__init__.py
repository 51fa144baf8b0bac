"""Publishing, fetching, replicating and evicting the content that a node stores.

Start with `reconciler`, which keeps local references in line with the records. `publish` is the one
path that writes a name, and `resolver` and `fetcher` read it, with `inline_fetch` as a shortcut for
small files and `availability` to explain failures. `replicator` asks other nodes for copies, and
`replication_queue` makes them. `evictor` frees space once `confirmations` shows that it is safe.
`batcher` combines concurrent small imports and lookups. `single_flight` lets one caller in the
cluster create a name, and `spool` lets the others read it while it is being imported.
`patch_creation` and `patch_fetch` send only what has changed, where `patch_policy` expects a gain.
`conflicts` keeps writes that lost their name in a partition, and `stalls` rescues downloads.
"""
