"""Show a snapshot as a read-only directory, through FUSE. Start with `session`."""
