"""The HTTP/1.1 server behind the control API and the gateway, built on Trio and h11.

Start with `server`, which accepts connections, and `exchange`, which is what a handler sees.
`connection` and `body` do the socket I/O.
`ranges`, `ndjson` and `cross_site` are helpers for handlers.

On a Unix socket, requests and responses can carry file descriptors (SCM_RIGHTS, see unix(7)). The
node therefore needs no access to its users' files, and does not have to share their view of the
file system.

Hypercorn also runs on Trio, but it cannot pass file descriptors, and uploads through Hypercorn and
Starlette cost 5.8 times as much CPU time.
"""
