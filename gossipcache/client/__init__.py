"""The Python library, and the client side of each command.

Start with `cache.Cache`, the public API, which `async_cache` and `fsspec` wrap. It calls a node
through `api.ControlClient`, which runs on the minimal HTTP client in `http`; `autostart` finds or
starts that node. Files are opened in the caller's process and with the caller's permissions: see
`sources` for imports and `export` for exports.
"""
