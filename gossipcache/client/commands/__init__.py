"""The client side of each command: what happens in the caller's process, around its requests."""
