"""The process around a node: its lifecycle, listeners, control API, web console and log.

Start with `process`, which runs the daemon, and `handlers`, which serves the control API.
`embedded` runs a node inside another program.
"""
