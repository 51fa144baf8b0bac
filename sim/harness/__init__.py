"""The framework that scenarios are written against.

Start with `scenario`, which defines the decorator and builds the cluster for a run. `registry`
holds the registered scenarios, `chaos` generates random fault schedules, and `linearizability`
checks client histories.
"""
