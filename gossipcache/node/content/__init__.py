"""The services that publish, fetch, replicate and evict the content that a node stores.

Start with `reconciler`, which keeps local references in line with the records. Each line below
uses only those after it:

    maintenance, replication_queue  Look after the store. Make the copies that others ask for.
    sweeper, deleter                Delete unused members of indexes. Delete names.
    indexes, conflicts              Read indexes. Keep writes that lost their name in a partition.
    patch_creation, publisher       Encode what has changed. Write a name.
    resolver, fetcher               Read a name. Get its blob.
    patch_fetch, patch_policy       Download only what has changed, if that is faster.
    evictor, confirmations          Free space, once other holders confirm that it is safe.
    inline_fetch, spool             Transfer small files, and imports that are still arriving.
    stalls, availability            Rescue or abort stalled downloads. Explain failures.
    replicator                      Ask other nodes for copies.
    usage                           Explain what takes space.
"""
