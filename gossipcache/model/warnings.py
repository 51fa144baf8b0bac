"""The texts for operations that no quorum of schedulers has confirmed."""

WARNING_HEADER = "x-gossipcache-warning"
OFFLINE_CAUSE = "another machine is offline"
"""Part of warnings and errors. `StatusReporter.name_offline_machines` puts the names in."""
NO_QUORUM_WARNING = (
    f"{OFFLINE_CAUSE} (no quorum): results may be out of date, and changes are synchronized later"
)
"""Degraded reads and provisional writes share this text, so that a command prints it once."""
