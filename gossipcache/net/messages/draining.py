"""What a scheduler checks before it is drained."""

from __future__ import annotations

from gossipcache.signed.wire import Message


class SuccessorRequest(Message, frozen=True, kw_only=True, tag="successor_request"):
    """From a draining scheduler to the others, to find one that will remain in the cluster."""


class SuccessorResponse(Message, frozen=True, kw_only=True, tag="successor_response"):
    """`is_staying`: the responder is on the ring with its records, and is not being drained."""

    is_staying: bool
