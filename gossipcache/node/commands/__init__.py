"""The node's side of each user command, mostly one module per command.

Start with `import_` and `export`. These services build on those in `content`, which is also where
`delete` (`deleter`) and `gc` and `verify` (`sweeper`, `maintenance`) are implemented.
"""
