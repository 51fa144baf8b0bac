"""The commands of `python -m sim`. Start with `run`; `options` and `output` are shared helpers."""
