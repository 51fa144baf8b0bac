"""Download a task from several parents in parallel.

Start with `core`, a sans-I/O state machine that consumes the events and returns the effects defined
in `events`. It uses `picker` to choose pieces. `runner` drives it on Trio, with a `connection` per
parent and a `writer` that verifies and stores pieces. `manager` is the entry point for the rest of
the node, and lets concurrent callers share one download. In a burst, they wait in `start_queues`.
"""
