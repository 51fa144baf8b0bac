"""Helpers shared by several scenario modules."""
