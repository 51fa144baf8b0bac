"""A node's home directory and its settings.

Start with `directory.Home`, which creates a home directory and locates its files. The functions of
these modules take a `Home`, and use its files through `private_files` and `file_lock`:

- `identity`: the node's key and credentials.
- `saved_addresses`: its port, and the members that it knows.
- `node_lock`: whether a node runs, and in which process.
- `command_locks`: the turns of commands that change the home.
- `autostart_block`: whether the node may start on demand.

`default_home` finds the home that a command uses.
`settings` resolves flags, environment variables and `config.toml`, and `config_file` edits that
file. `host` distinguishes between hosts that share a home directory, and `system_node` detects a
system-wide node.

The CLI imports this package on every run, so it must not import Trio.
"""
