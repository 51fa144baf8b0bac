"""Remember the files that an origin has sent corrupt, so that no client resumes such a download.

A response streams before its checksum is known, so a client may hold wrong bytes of any length. It
can come back for the rest at any gateway and at any time, and nothing in its request tells it from
a client with right bytes. The notice is therefore an entry of the cluster, and a good copy does not
end it.

A fetch that breaks off never reaches the checksum. It leaves a digest of what it has received, and
the next fetch compares the same bytes with it. Only a difference makes the file corrupt, so clients
can still resume after an ordinary outage of the origin.
"""

import logging
from collections.abc import AsyncGenerator, AsyncIterator

from gossipcache.errors import GossipcacheError, IntegrityError, NodeUnreachable
from gossipcache.gateway.context import FrontendContext
from gossipcache.gateway.mirror.files import FileVerifier, MirroredFile, Prefix
from gossipcache.gateway.mirror.names import MirrorKey, find_entry, store_entry
from gossipcache.model.hints import format_command

PREFIX_KEY = "prefix-"
"""Followed by its size, this is the metadata key for the digest of an unverified prefix."""

_log = logging.getLogger(__name__)


class CorruptionNotices:
    """The notices for one origin. They are listed, and deleted, with the file's upstream name."""

    def __init__(self, context: FrontendContext) -> None:
        self._context = context
        self._unstored: set[MirrorKey] = set()
        """The files whose notice the cluster has not accepted. They last until a restart."""

    async def iter_verified(
        self, file: MirroredFile, chunks: AsyncIterator[bytes]
    ) -> AsyncGenerator[bytes]:
        """Verify the chunks of a fetch, and note its outcome before it ends.

        The clients that have followed the fetch may all have left by then.
        """
        earlier = await self.list_unverified(file)
        verifier = FileVerifier(self._context, file, earlier)
        try:
            async for chunk in chunks:
                await verifier.update(chunk)
                yield chunk
        except GossipcacheError:
            await self._record_outcome(file, verifier, earlier)
            raise
        await self._record_outcome(file, verifier, earlier)

    async def record(self, file: MirroredFile) -> None:
        """Note that the origin has sent wrong bytes of a file."""
        if not file.is_verified_late:
            return
        self._unstored.add(file.key)
        try:
            await store_entry(self._context, _build_key(file), b"true", upstream=file.upstream)
        except GossipcacheError as error:
            _log.warning("cannot tell other gateways about a corrupt file: %s", error.message)
        else:
            self._unstored.discard(file.key)

    async def check(self, file: MirroredFile) -> None:
        """Raise `IntegrityError` if a client may hold wrong bytes of a file."""
        if not file.is_verified_late:
            return
        if file.key in self._unstored or await find_entry(self._context, _build_key(file)):
            raise IntegrityError(
                "cannot resume the download: the origin has sent a corrupt copy of the file",
                "delete the partial file, and download it from the start; to allow ranges again,"
                f" run {format_command('delete', file.upstream)}",
            )

    async def check_verified(self, file: MirroredFile) -> None:
        """Like `check`, but also raise `NodeUnreachable` while a prefix awaits its comparison."""
        # A fetch records corruption before it removes the prefixes, so we read in the other order.
        unverified = await self.list_unverified(file)
        await self.check(file)
        if unverified:
            raise NodeUnreachable(
                "cannot resume the download: no fetch of the file has reached its checksum",
                "try again later, or delete the partial file and download it from the start",
            )

    async def list_unverified(self, file: MirroredFile) -> list[Prefix]:
        """Return what the fetches that broke off have received, shortest first."""
        if not file.is_verified_late:
            return []
        signed = await find_entry(self._context, _build_prefixes_key(file))
        return sorted(
            Prefix(int(key.removeprefix(PREFIX_KEY)), bytes.fromhex(value))
            for key, value in (signed.manifest.metadata if signed else ())
            if key.startswith(PREFIX_KEY)
        )

    async def _record_outcome(
        self, file: MirroredFile, verifier: FileVerifier, earlier: list[Prefix]
    ) -> None:
        if verifier.has_mismatch:
            await self.record(file)
        unverified = verifier.list_unverified()
        if unverified == earlier or not file.is_verified_late:
            return
        # Metadata is a part of the record, so it can be read while this node is down.
        metadata = tuple((f"{PREFIX_KEY}{size}", digest.hex()) for size, digest in unverified)
        key = _build_prefixes_key(file)
        try:
            await store_entry(self._context, key, b"", upstream=file.upstream, metadata=metadata)
        except GossipcacheError as error:
            _log.warning("cannot tell other gateways about an unverified file: %s", error.message)


def _build_key(file: MirroredFile) -> MirrorKey:
    return ("corrupt", *file.key)


def _build_prefixes_key(file: MirroredFile) -> MirrorKey:
    return ("unverified", *file.key)
