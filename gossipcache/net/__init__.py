"""Authenticated, encrypted connections between nodes.

A connection is TCP, then mutual TLS 1.3, then a WebSocket (RFC 6455) that carries CBOR messages.
RPC connections multiplex requests in both directions. Piece channels are separate connections for
bulk data, so that a large transfer never delays an RPC.

Start with `interface`, which defines the protocols that the rest of the node depends on. The
implementation, from the top down:

- `address_ranking`: chooses among the addresses of a node, so that pieces take the fastest link.
- `pool`: dials, accepts, reuses and closes connections. `handshake_limiter` caps new ones.
- `rpc`: requests, responses, notifications and keepalive.
- `connection`: the handshake, and piece channels.
- `websocket`, `frames`: WebSocket framing and its limits.
- `tls`: mutual authentication.
- `tls_stream`, `aead_stream`, `datagram_crypto`: encryption of RPCs, pieces and gossip datagrams.
"""
