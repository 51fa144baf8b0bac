"""Serve the cache to existing tools over their own HTTP protocols.

Start with `server`, which authorizes each request and routes it to a front end: `webdav`, `oci`,
`s3` or `huggingface`. `frontend` explains how to add one, and `context` lists the services that it
may use. All front ends store their data through `objects`, and `paths` presents it as a tree of
files to `webdav` and `s3`. `mirror` is the read-through cache that `oci`, `s3` and `huggingface`
share.
"""
