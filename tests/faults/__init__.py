"""A black-box fault checker: real nodes, concurrent clients, injected faults, a checked history.

Run it with `python -m tests.faults`. docs/how-to/fault-checker.md describes what it checks.
"""
