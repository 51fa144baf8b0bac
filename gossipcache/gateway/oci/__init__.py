"""An OCI registry that serves pushed images and mirrors other registries.

Start with `api`, the HTTP endpoints. `mirror` is the read-through cache. `auth` logs it in to
its registry, with what `logins` finds in the operator's file.
"""
