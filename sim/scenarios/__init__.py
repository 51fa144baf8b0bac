"""Simulation scenarios, with one module per topic.

`sim.runner.discovery` imports every module in this package. Start with `crashes` for short
examples.
"""
