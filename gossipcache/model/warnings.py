"""The texts of the warnings that several layers give."""

WARNING_HEADER = "x-gossipcache-warning"
QUEUE_HEADER = "x-gossipcache-queue"
"""In an interim response: "waiting" when a request is queued, and "started" when its turn comes."""
OFFLINE_CAUSE = "another machine is offline"
"""Part of warnings and errors. `StatusReporter.name_offline_machines` puts the names in."""
NO_QUORUM_WARNING = (
    f"{OFFLINE_CAUSE} (no quorum): results may be out of date, and changes are synchronized later"
)
"""Degraded reads and provisional writes share this text, so that a command prints it once."""
INCOMPLETE_DIGEST_WARNING = (
    "nothing checks the content against its name: a sha256: name is a digest only if it has exactly"
    " 64 hex digits"
)
NOT_PRIVATE_WARNING = "cannot keep files private: the output's file system stores no modes"
UNKNOWN_ACL_WARNING = (
    "cannot read the ACLs of the source, so copies will be closed to the group and to others"
)
