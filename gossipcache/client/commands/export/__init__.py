"""The client side of `export`, which writes the output with the caller's permissions.

`command.export` is the entry point. It leaves a stream to `streams`, and any other output to the
driver in `update`. That takes the content from `copy_source` or `outline_source`, as `plan`
chooses, and writes it with `writer`.
"""
