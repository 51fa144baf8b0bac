"""Tests for connections between nodes: handshakes, framing, RPC, pieces and hostile peers."""
