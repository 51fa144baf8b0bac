"""An S3-compatible front end.

Start with `api`, the request handlers. `operations` lists the supported operations and parameters,
`multipart` keeps the state of uploads, `sigv4` verifies signatures, `chunked` decodes and checksums
request bodies, and `documents` builds and parses XML.
"""
