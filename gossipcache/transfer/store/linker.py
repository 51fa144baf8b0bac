"""Prepare stored files for the hard links of `export --link`."""

import errno
from dataclasses import dataclass

from msgspec.structs import replace

from gossipcache.model.ids import BlobId
from gossipcache.system.filesystem import Disk, DiskFile
from gossipcache.transfer.store.catalog import Durability, WritableCatalog
from gossipcache.transfer.store.files import ContentFiles, may_be_linked
from gossipcache.transfer.store.rows import LinkStamp


@dataclass
class Linker:
    """Makes a file read-only before a user links it, and refuses if that is not safe."""

    disk: Disk
    files: ContentFiles
    catalog: WritableCatalog

    def prepare_link(self, blob_id: BlobId, file: DiskFile, mode: int) -> None:
        """Give the open file of a complete blob the read-only `mode`, so that users may link it.

        Raises:
            OSError: The blob is packed, has moved to another file, or already has links with other
                permissions. All links to a file share one mode, so a writable file from `import
                --link` is refused: making the new link read-only would change the user's original.
        """
        with self.catalog.lock:
            blob, stat = self.catalog.get_blob(blob_id), file.stat()
            current = self.files.stat(blob)
            is_same_file = current is not None and current.file_id == stat.file_id
            if blob.is_packed or blob.segments or not is_same_file:
                raise OSError(errno.EXDEV, "the content has no file of its own")
            if blob.link is None:
                self.disk.set_mode(self.files.get_path(blob.location.file_number), mode)
                # Syncing the journal would wait for a new blob's data. Instead, `recovery`
                # recognizes a linked file by its mode.
                durability: Durability = "required" if blob.state == "complete" else "lazy"
                self.catalog.write(
                    durability, blobs=[replace(blob, link=LinkStamp.from_stat(stat))]
                )
            elif stat.mode & 0o777 != mode:
                raise OSError(errno.EPERM, "its existing links have other permissions")

    def prepare_segment_link(self, blob_id: BlobId, offset: int, file: DiskFile, mode: int) -> None:
        """Call this instead of `prepare_link` for the open file of the segment at `offset`.

        Nothing is recorded, because every segment of a complete blob has a stamp.
        """
        with self.catalog.lock:
            stat = file.stat()
            for segment in self.catalog.get_blob(blob_id).segments:
                is_wanted = segment.is_file and segment.offset == offset
                if is_wanted and segment.stamp == LinkStamp.from_stat(stat):
                    break
            else:
                raise OSError(errno.EXDEV, "the segment has been modified or replaced")
            if not (segment.is_borrowed or may_be_linked(stat)):
                self.disk.set_mode(self.files.get_path(segment.file_number), mode)
            elif stat.mode & 0o777 != mode:
                raise OSError(errno.EPERM, "its existing links have other permissions")
