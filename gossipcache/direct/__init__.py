"""Send a file or directory straight to another machine, without a node or cluster.

This implements `gossipcache get`, and `gossipcache send` without hosts (see `gossipcache.ssh`).
They work much like magic-wormhole without a relay. One side listens and prints a transfer code,
and the other uses the code to connect. Either side can be the sender.

Start with `rendezvous`, which establishes the connection, then read `sender` and `receiver`. The
wire format is in `gossipcache.protocol.messages.direct`.
"""
