"""Read leases, with which a node answers for cached names without a quorum read.

    any node                           each scheduler
    ReadLeaseRequest          ->
                              <-       ReadLeaseResponse

    the holder                         a scheduler that is about to accept a write
                              <-       RecallLeaseRequest
    RecallLeaseResponse       ->

    a holder that stops                each scheduler
    ReturnLeasesRequest       ->
                              <-       ReturnLeasesResponse

A lease covers a subtree: one name, and all names that continue it with a slash, under any tag. It
lasts 1.5 s. The field `folder` has the name at its root. A scheduler that does not know these
messages grants nothing, and owes nothing.
"""

from typing import Annotated

from msgspec import Meta

from gossipcache.protocol.codec import Count, Message
from gossipcache.protocol.messages.paxos import VersionedRing
from gossipcache.protocol.messages.records import Cid

READ_LEASE_S = 1.5
"""How long a grant binds a scheduler. It is also how long a dead holder can delay a write."""
NONCE_BYTES = 8

Nonce = Annotated[bytes, Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]


class ReadLeaseRequest(Message, frozen=True, kw_only=True, tag="lease_folder"):
    """A request for a lease, or for its renewal. `process` is random for each start of the node."""

    folder: Cid
    process: Nonce


class ReadLeaseResponse(Message, frozen=True, kw_only=True, tag="folder_leased"):
    """A grant.

    A renewal has the same `grant_id` only if neither the subtree nor `ring` has changed at the
    scheduler, even if the lease has lapsed meanwhile. `is_vacant` means that the scheduler has no
    record of a name below the subtree, not even a deleted one. `wall_s` is its Unix time.
    """

    grant_id: Nonce
    ring: VersionedRing
    is_vacant: bool
    wall_s: Count


class RecallLeaseRequest(Message, frozen=True, kw_only=True, tag="recall_lease"):
    """A request to give up a lease. Only the process that has asked for it may confirm.

    An empty `folder` only tests whether a node that has missed a recall can be reached again.
    """

    folder: Cid
    process: Nonce


class RecallLeaseResponse(Message, frozen=True, kw_only=True, tag="lease_recalled"):
    """The confirmation that the holder no longer uses the lease."""


class ReturnLeasesRequest(Message, frozen=True, kw_only=True, tag="return_leases"):
    """The promise that a process will never use a lease again."""

    process: Nonce


class ReturnLeasesResponse(Message, frozen=True, kw_only=True, tag="leases_returned"):
    """The confirmation that the scheduler has dropped the grants of that process."""
