"""The deterministic core: virtual time, seeded randomness and simulated processes.

Start with `engine`, which combines the other modules into a reproducible `trio.run`.
"""
