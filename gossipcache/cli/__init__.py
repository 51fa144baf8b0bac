"""The `gossipcache` command line.

Start with `app`, whose command table maps each command to its module. `app` also turns exceptions
into messages and exit codes. `options` derives options from the request types and defines the
shared ones, and `output` formats what commands print. Most other modules implement a few related
commands by calling the node's control API through `gossipcache.client`; `objects` (export,
stat, delete) is a typical one.

Start-up time dominates short commands. Command modules are therefore loaded on demand, and they
import Trio, rich and the cryptography libraries only inside the functions that need them.
"""
