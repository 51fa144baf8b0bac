"""The messages that the sender exchanges with each host, on the host's stdio.

There is one protocol for each command: `send`, `export` and `add`. All start and end with the
messages in `common`. A host learns the protocol from its first message, so `ssh.codec` decodes the
`ToHost` or the `FromHost` of them all.
"""
