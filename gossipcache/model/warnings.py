"""The warnings for operations that no quorum of schedulers has confirmed."""

WARNING_HEADER = "x-gossipcache-warning"
STALE_READ_WARNING = (
    "no quorum of schedulers is reachable, so this may have been replaced or deleted"
)
PROVISIONAL_WRITE_WARNING = (
    "no quorum of schedulers is reachable, so this write is provisional; if the name has changed"
    " elsewhere, it will be kept under a tag that starts with 'conflict-'"
)
