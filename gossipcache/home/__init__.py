"""A node's home directory and its settings.

Start with `directory.Home`, which locates the files in a home directory. It writes them through
`private_files`, and locks them with `file_lock`. `default_home` finds the home that a command uses.
`settings` resolves flags, environment variables and `config.toml`, and `config_file` edits that
file. `host` distinguishes between hosts that share a home directory, and `system_node` detects a
system-wide node.

The CLI imports this package on every run, so it must not import Trio.
"""
