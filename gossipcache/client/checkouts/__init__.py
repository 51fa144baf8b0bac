"""The read-only files and directories that `Cache.get` returns. Start with `cache`."""
