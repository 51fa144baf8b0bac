"""Count a mirror's hits, and its bytes by source."""

from __future__ import annotations

from typing import Literal, get_args

from gossipcache.system.metrics import Metrics

OriginKind = Literal["hub", "oci", "s3"]
ByteSource = Literal["origin", "peer", "local"]


class MirrorMetrics:
    """The `mirror_*` metrics of one kind of origin."""

    def __init__(self, metrics: Metrics, kind: OriginKind) -> None:
        self._hits = metrics.mirror_downloads.labels(kind, "hit")
        self._misses = metrics.mirror_downloads.labels(kind, "miss")
        self._sent_bytes = {
            source: metrics.mirror_sent_bytes.labels(kind, source)
            for source in get_args(ByteSource)
        }
        self._origin_bytes = metrics.mirror_origin_bytes.labels(kind)

    def count_download(self, *, is_miss: bool) -> None:
        downloads = self._misses if is_miss else self._hits
        downloads.inc()

    def count_sent_bytes(self, size_bytes: int, source: ByteSource) -> None:
        self._sent_bytes[source].inc(size_bytes)

    def count_origin_bytes(self, size_bytes: int) -> None:
        self._origin_bytes.inc(size_bytes)
