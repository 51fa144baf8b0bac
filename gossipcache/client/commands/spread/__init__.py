"""The client side of `import --spread`. Start with `command`."""
