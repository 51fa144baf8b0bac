"""The object storage layer that all gateway front ends share.

Start with `refs`, which maps mutable names such as paths, S3 keys and image tags to content.
`blobs` stores that content under its SHA-256 digest, `batcher` groups concurrent reads and writes
of small blobs, and `gc` deletes unreferenced blobs when the store needs space.
"""
