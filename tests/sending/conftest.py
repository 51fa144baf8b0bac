"""The tests reach hosts that are directories of this machine."""

from tests.fakes.hosts import hosts, model, route, without_capture

__all__ = ["hosts", "model", "route", "without_capture"]
