"""Minimize failing runs.

Start with `search`, which runs the cases that `shrinker` proposes. `candidates` simplifies
individual faults, and `signature` decides whether two runs failed in the same way.
"""
