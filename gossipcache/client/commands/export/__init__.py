"""The client side of `export`, which writes the output with the caller's permissions.

`command` gathers the facts, and `plan` chooses a route from them. `streams`, `writer` and `update`
carry the routes out. They get all of the content from the node through `fetching`, or a part of it
through `ranges`.
"""
