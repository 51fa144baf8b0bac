"""The tests export what they have imported into a store."""

from tests.transfer.conftest import harness, os_harness

__all__ = ["harness", "os_harness"]
