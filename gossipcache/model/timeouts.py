"""Timeouts and retry intervals that several modules share, in seconds.

A value that is tuned for a single use belongs in the module that uses it.
"""

RPC_TIMEOUT_S = 2.0
"""The timeout for a request that the remote node can handle without blocking."""

BULK_RPC_TIMEOUT_S = 30.0
"""The timeout for a batch of work, which may wait behind others on a busy node."""

RPC_RETRY_INTERVAL_S = 0.2
"""The delay before a command retries a failed request."""

LOOKUP_TIMEOUT_S = 30.0
"""How long a command may spend resolving a name, including retries and failover."""

LONG_POLL_TIMEOUT_S = 30.0
"""How long a watch request is held open if nothing changes."""

PIECE_TIMEOUT_S = 30.0
"""The base timeout for downloading one piece, to which its expected transfer time is added."""

LOCATION_LIFETIME_S = 10.0
"""How long a client reads a file from the store before it tells the node that it still does."""
