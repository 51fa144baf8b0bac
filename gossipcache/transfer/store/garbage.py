"""Delete the files that no row names any longer, once nobody reads them."""

import logging
from dataclasses import dataclass, field

from gossipcache.transfer.store.catalog import WritableCatalog
from gossipcache.transfer.store.files import ContentFiles
from gossipcache.transfer.store.rows import Blob

_log = logging.getLogger(__name__)


@dataclass
class GarbageCollector:
    """Frees the content of blobs that have lost their references or have moved."""

    files: ContentFiles
    catalog: WritableCatalog
    _retired: list[Blob] = field(default_factory=list)
    """Old rows whose content could not be freed yet. The catalog's lock guards changes."""

    def retire(self, old: Blob) -> None:
        """Have `collect` free the files of a replaced row. The caller holds the catalog's lock."""
        self._retired.append(old)

    @property
    def has_garbage(self) -> bool:
        """Whether `collect` has work to do. This does not block."""
        retired = [blob.blob_id for blob in self._retired]
        has_unused_files = bool(self.files.undeleted) or not all(
            map(self.catalog.is_protected, retired)
        )
        return has_unused_files or self.catalog.has_garbage

    def collect(self) -> None:
        """Free the content that is neither referenced nor protected."""
        with self.catalog.lock:
            for number in list(self.files.undeleted):
                self.files.discard(number)
            retired, self._retired = self._retired, []
            unused: list[Blob] = []
            for blob in retired:
                if self.catalog.is_protected(blob.blob_id):
                    self._retired.append(blob)
                else:
                    unused.append(blob)
            unused += self.catalog.remove_garbage()
            protected = {item.file_number for blob in self._retired for item in blob.segments}
            for blob in unused:
                try:
                    for item in blob.segments:
                        if not self.catalog.is_stored(item) and item.file_number not in protected:
                            self.files.remove(item.file_number)
                    self.files.free(blob)
                except OSError as error:
                    _log.warning("cannot free the space of a removed file: %s", error)
                    self._retired.append(blob)
            if unused:
                # A full disk may now have room for the deletion that led here.
                self.catalog.write("lazy")
