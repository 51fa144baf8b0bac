"""Deterministic simulation testing for gossipcache.

The simulator runs clusters of production nodes in one process, on a virtual clock, network and
disk. It injects faults and checks invariants. A seed determines the whole run, so every failure
can be replayed. See docs/how-to/simulator.md, or run `python -m sim --help`.

Each package imports only from the packages listed below it:

    cli/          the commands of `python -m sim`
    mutation/     mutation testing: plant a bug and check that a scenario detects it
    benchmarks/   speed of the simulator, balance of the hash ring
    runner/       seed swarms, recording and replay, shrinking, HTML reports
    scenarios/    the test scenarios, one module per topic
    harness/      the `@scenario` decorator, chaos schedules, the linearizability checker
    faults/       fault definitions, and the code that injects them
    cluster/      simulated machines running production nodes, and their invariants
    storage/      the simulated disk
    network/      the simulated network
    kernel/       virtual time, seeded randomness, simulated processes

`examples/` holds recorded failures that the test suite replays. To write a scenario, start with
`scenarios/content.py`; to see how one runs, start with `harness/scenario.py`.
"""
