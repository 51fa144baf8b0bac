"""The base class of all faults."""

import msgspec


class Fault(msgspec.Struct, frozen=True, kw_only=True, tag_field="kind"):
    """A fault to inject.

    `at_s` is the virtual time of the injection. In subclasses, `for_s` is the duration and nodes
    are identified by name (`n0`, `n1`, ...).
    """

    at_s: float = 0.0


def fault_kind(fault: Fault) -> str:
    """Return the fault's JSON tag."""
    return str(fault.__struct_config__.tag)
