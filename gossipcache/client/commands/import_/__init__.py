"""The client side of `import`, which reads the source with the caller's permissions."""
