"""Value types shared by every layer: ids, units, settings, timeouts and results.

Start with `ids` for node and task ids, and `results` for what each operation returns.
"""
