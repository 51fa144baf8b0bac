"""Sends a file or folder to another machine, over one connection and without a cluster.

One side waits and shows a code, and the other side calls it by this code (`meeting`). Either side
can be the one that sends. `gossipcache.protocol.messages.direct` describes what they say.
"""
