"""The boundary between the two halves of a sender.

The `broadcast` logs in to the hosts, and a feeder reads the source. If the source is on a host, so
is its feeder, and `remote_source` carries these calls there.
"""

from typing import Protocol

from gossipcache.protocol.listing import Listing
from gossipcache.ssh.messages.send import Feed, FeedMessage, Report


class HostLink(Protocol):
    """What a feeder sees of one login."""

    async def send(self, message: FeedMessage) -> None:
        """Send a message. This waits for as long as the host or its link is busy."""

    async def receive(self) -> FeedMessage:
        """Return the next answer that concerns the feeder."""


class Feeder(Protocol):
    """Gives hosts the files that they lack.

    Attributes:
        compressed_listing: The value of `Compare.listing`.
    """

    listing: Listing
    compressed_listing: bytes

    async def feed(self, request: Feed, link: HostLink) -> None:
        """Send `Prepare` and the content, and run until cancelled. Raises the host's error."""

    async def should_retry(self, login: int, *, is_outage: bool) -> bool:
        """Return whether a failed login has lost a file, without which another may succeed.

        With `is_outage`, another follows anyway, so the files stay open for it.
        """

    async def build_report(self) -> Report:
        """Say what the run has cost, and which files were not sent."""
