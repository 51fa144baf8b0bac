"""Track which nodes hold each task, and decide which nodes download from which.

A scheduler plays the role of a BitTorrent tracker or a Dragonfly scheduler for the tasks whose
record it replicates. In this package, "replica" means such a scheduler. *Holders* announce their
tasks to every replica with heartbeats. A downloading node, the *child*, opens a session with one
replica, which assigns it *parents* to download from.

Only `client` and `server` perform I/O, so start with those. The rest is sans-I/O: methods take the
current monotonic time as `now` and return the messages to send.

- Peer side: `client` drives `announcer` and `session`.
- Scheduler side: `server` drives `scheduler`, which uses `holder_table`, `swarm_state`,
  `assignments`, `parent_selection` and `zone_stripes`.
- Shared: `announced_set`, `outliers` and `signing`.
"""
