"""The read-through cache behind the Hub, registry and S3 mirrors.

`origin` is the HTTP client. `responses` caches what an origin says about a name, such as the digest
of a tag. `files` fetches content once for the cluster, and streams it meanwhile. Both store
internal tasks under the names in `names`.
"""
