"""An OCI registry that serves pushed images and mirrors other registries.

Start with `api`, the HTTP endpoints. `mirror` is the read-through cache.
"""
