"""The tests export what they have imported into a store, or send it to a host."""

from tests.fakes.hosts import hosts, route
from tests.transfer.conftest import harness, os_harness

__all__ = ["harness", "hosts", "os_harness", "route"]
