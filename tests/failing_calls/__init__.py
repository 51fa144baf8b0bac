"""Make each file system call of a command or a node fail in turn, and judge what happens.

SQLite tests its I/O errors in this way; see https://sqlite.org/testing.html#i_o_error_testing.
Start with `rows`, which lists the situations. `sweep` plays and judges them.
"""
