"""The on-disk cache of a node.

Start with `store.Store`, which combines the index of tasks (`index`) with their content (`blobs`).
`recovery` reconciles the two after a crash, and `scrub` checks content for corruption.
"""
