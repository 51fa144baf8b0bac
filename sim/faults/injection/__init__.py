"""Apply faults to a running cluster.

Start with `injector`. Each fault kind has a handler, registered through `dispatch`, in the module
named after the one that defines the fault: `sim.faults.disk` is handled by `disk`, and so on.
"""
