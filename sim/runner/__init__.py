"""Run scenarios and investigate their failures.

`discovery` finds scenarios by name and `swarm` runs many seeds in parallel. `recording` saves a
failing run for replay, `shrinking` minimizes it, and `report` renders it as HTML.
"""
