"""The versions of the package and of its control API."""

__version__ = "0.1.0"

API_REVISION = 3
"""Raise this whenever a request for entries, or its response, changes its form or its meaning.

A client uses no node of an older revision. A hash of the source would be simpler to keep right, but
it would cost every command the time to compute it, and refuse builds that work together.
"""
OLDEST_API_REVISION = 2
"""The oldest that a node serves. Raise it too, unless a revision only adds optional fields."""
