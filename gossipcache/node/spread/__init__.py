"""Spread directories, whose files lie in shards on several machines; see `protocol.spread`.

`reader` reads them. `content_plan` and `shard_placement` plan an import, which `commands` runs.
`claims` keeps shards while a name is written, and `sweeper` deletes those that no name needs.
`census` counts their copies and finds their names, for `losses`, `parts` and `local_deletion`.
"""
