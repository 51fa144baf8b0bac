"""The process around a node: its lifecycle, listeners, control API, web console and log.

Start with `process`, which runs the daemon, and `api`, which lists the routes of the control API.
`embedded` runs a node inside another program.
"""
