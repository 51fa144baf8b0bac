"""Sign and verify announcement batches.

A signature covers the cluster and the receiving replica, and is accepted only on the signer's own
connection. Replay by another node is therefore impossible, so batches need no timestamp or counter
and are unaffected by clock errors.
"""

from gossipcache.errors import IntegrityError
from gossipcache.model.ids import NodeId
from gossipcache.protocol.codec import decode, encode
from gossipcache.protocol.messages.schedule import (
    ANNOUNCEMENT_DOMAIN,
    AnnounceBatch,
    Announcement,
    AnnounceRequest,
)
from gossipcache.protocol.signing import Identity, verify


def sign_announcement(
    batch: AnnounceBatch, holder: Identity, *, cluster_id: bytes, replica: NodeId
) -> AnnounceRequest:
    """Return the request that announces `batch` to `replica`."""
    payload = encode(Announcement(cluster_id, replica, batch))
    return AnnounceRequest(signed=holder.sign(ANNOUNCEMENT_DOMAIN, payload))


def verify_announcement(
    request: AnnounceRequest, sender: NodeId, *, cluster_id: bytes, replica: NodeId
) -> AnnounceBatch:
    """Verify an announcement that `sender` sent to `replica`, and return its batch.

    Raises `IntegrityError` unless `sender` signed it for this cluster and this replica, and
    `ProtocolError` if the signed payload is malformed.
    """
    if request.signed.signer != sender:
        raise IntegrityError("invalid announcement: the signer is not the sender")
    announcement = decode(verify(request.signed, ANNOUNCEMENT_DOMAIN), Announcement)
    if (announcement.cluster_id, announcement.replica) != (cluster_id, replica):
        raise IntegrityError("invalid announcement: addressed to another cluster or replica")
    return announcement.batch
