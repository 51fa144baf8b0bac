"""The tests run commands on this machine, and add hosts that are directories of it."""

from tests.cli.conftest import home, run
from tests.fakes.hosts import hosts

__all__ = ["home", "hosts", "run"]
