"""An S3-compatible front end.

Start with `api`, which turns an HTTP request into a `request.S3Request` and dispatches it to a
handler in `buckets`, `reads`, `writes` or `uploads`. `operations` lists the supported operations
and parameters, and `sigv4` verifies signatures. `mirror` serves the buckets of other servers, with
the credentials of `signer`.

`bodies` reads request bodies, using `chunked` and `checksums`. `metadata` and `multipart` define
what is stored for objects and uploads. `documents`, `listings` and `responses` build the XML.
"""
