"""The process around a node: its lifecycle, listeners, control API, web console and log.

A node starts in these steps:

1. `background` takes the arguments of `client.launch`, calls `detach`, and reports the outcome.
2. `process` locks the home, opens the `listeners`, and handles signals. `node run` begins here.
3. `embedded` builds the node from the files in its home. `open_node` begins here.

`api` dispatches the requests of the control API to `handlers`.
"""
