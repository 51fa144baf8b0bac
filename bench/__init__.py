"""Benchmarks that compare gossipcache with other tools in the same run.

Run `python -m bench list` to see them. `measure` times interleaved runs, `report` formats the
results, `nodes` and `netns` set up clusters, and `contenders` wraps the tools under comparison.
Each remaining module holds one group of benchmarks.
"""
