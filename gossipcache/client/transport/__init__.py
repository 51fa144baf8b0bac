"""Requests to a node over its Unix socket. Start with `api.ControlClient`, which runs on `http`."""
