"""Count a mirror's hits, and its bytes by source."""

from typing import Literal, get_args

from gossipcache.system.metrics import Metrics

OriginKind = Literal["hub", "oci", "s3"]
ByteSource = Literal["origin", "peer", "local"]


class MirrorMetrics:
    """The `mirror_*` metrics of one kind of origin."""

    def __init__(self, metrics: Metrics, kind: OriginKind) -> None:
        self.hits = metrics.mirror_downloads.labels(kind, "hit")
        self.misses = metrics.mirror_downloads.labels(kind, "miss")
        self.sent_bytes = {
            source: metrics.mirror_sent_bytes.labels(kind, source)
            for source in get_args(ByteSource)
        }
        self.origin_bytes = metrics.mirror_origin_bytes.labels(kind)
