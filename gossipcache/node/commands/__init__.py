"""The node's side of each user command, one module per command.

`node.Node` calls these functions with its `NodeContext`. Start with `import_` and `export`.
"""
