"""A node's home directory and its settings.

Start with `directory.Home`, which names and locks the files in a home. `settings` resolves flags,
environment variables and `config.toml`, and `config_file` edits that file. `host` tells apart the
hosts that share a home.

The CLI imports this package on every run, so it must not import Trio or msgspec.
"""
