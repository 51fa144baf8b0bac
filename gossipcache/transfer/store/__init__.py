"""The on-disk cache of a node: immutable blobs, and the references that name them.

Start with `rows`, which defines both, then `store.Store`. `catalog` keeps the rows in a journal,
`files` keeps the content, `sidecars` keeps its digests, `segments` shares parts of it between
blobs, and `quota` accounts for space, with `borrowed` and `link_meter` for hard links. `recovery`
opens a store after a crash, and `integrity` checks content against its digests.
"""
