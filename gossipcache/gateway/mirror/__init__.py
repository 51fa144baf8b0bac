"""The read-through cache behind the Hub, registry and S3 mirrors.

A mirror first resolves a name, such as a tag, with the HTTP client in `origin`. `responses` caches
the result. The mirror then describes the content as a `files.MirroredFile` and passes it to
`sender`, which streams it to the client while `fetcher` imports it once for the cluster.

`auth` renews the credentials, `bodies` reads responses, and `redirects` limits where an origin may
send us. `names` defines the internal names under which responses and files are stored, and
`metrics` counts the hits and bytes.
"""
