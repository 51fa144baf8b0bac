"""Count a mirror's hits, and its bytes by source."""

from __future__ import annotations

from functools import partial
from typing import Literal

from gossipcache.system.metrics import Metrics

OriginKind = Literal["hub", "oci", "s3"]
ByteSource = Literal["origin", "peer", "local"]


class MirrorMetrics:
    """The `mirror_*` metrics of one kind of origin."""

    def __init__(self, metrics: Metrics, kind: OriginKind) -> None:
        self._metrics = metrics
        self._kind = kind

    def count_download(self, *, is_miss: bool) -> None:
        if is_miss:
            self._metrics.count("mirror_misses", origin=self._kind)
        else:
            self._metrics.count("mirror_hits", origin=self._kind)

    def count_sent_bytes(self, size_bytes: int, source: ByteSource) -> None:
        self._metrics.count("mirror_sent_bytes", size_bytes, origin=self._kind)
        if source == "peer":
            self._metrics.count("mirror_peer_bytes", size_bytes, origin=self._kind)
        self._update_saved_bytes()

    def count_origin_bytes(self, size_bytes: int) -> None:
        self._metrics.count("mirror_origin_bytes", size_bytes, origin=self._kind)
        self._update_saved_bytes()

    def _update_saved_bytes(self) -> None:
        value = partial(self._metrics.value, origin=self._kind)
        saved_bytes = value("mirror_sent_bytes") - value("mirror_origin_bytes")
        self._metrics.set("mirror_saved_bytes", saved_bytes, origin=self._kind)
