"""The client side of `export`."""
