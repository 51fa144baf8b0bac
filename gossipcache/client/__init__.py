"""Everything that runs in the caller's process, and with the caller's permissions.

Each package imports only those below it:

- `fsspec`: the file system for `gossipcache://` URLs.
- `mount`: a snapshot as a FUSE file system.
- `library`: `Cache`, `AsyncCache` and their files. Start here.
- `commands`: the client side of each command, which the CLI shares with the library.
- `checkouts`: the read-only copies that `Cache.get` returns.
- `autostart`: finding the node, or starting it.
- `launch`: the ways to start its process: as a child, through systemd, or at boot.
- `transport`: requests to the node, over its Unix socket.
"""
