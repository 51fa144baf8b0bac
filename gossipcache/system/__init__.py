"""Operating system interfaces and low-level utilities.

Start with `env` and `filesystem`, which define the interfaces that the simulator replaces.
`real_env`, `sockets` and `disk` implement them for Linux.
"""
