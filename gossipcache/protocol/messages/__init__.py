"""Schemas of the messages that nodes exchange, with one module per subprotocol.

Start with `rpc`, which defines the envelopes that carry most other messages. The docstrings in this
package are published as the protocol reference. Tags and field names are part of the wire format
and must not change.
"""
