"""An S3-compatible front end.

Start with `api`, the request handlers. `operations` lists the supported operations and parameters,
`sigv4` verifies signatures, and `chunked` decodes and checksums request bodies.
"""
