"""Cluster membership and failure detection, using SWIM with the Lifeguard extensions.

Schedulers probe each other and gossip signed updates. Peers stay out of the gossip and renew a
lease with a few schedulers instead, which keeps large clusters cheap.

Start with `swim`, the sans-IO state machine. `service` drives it on Trio and is the interface that
the rest of the node uses.
"""
