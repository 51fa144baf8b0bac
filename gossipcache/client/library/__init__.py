"""The public library. Start with `cache.Cache`, which `async_cache` wraps."""
