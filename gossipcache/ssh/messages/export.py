"""The messages of `export --hosts`."""

from gossipcache.ssh.messages.common import Count, Done, Message


class Export(Message, frozen=True):
    """Asks a member to run an export. It answers `Exporting` and then `Exported`."""

    job: bytes
    """An encoded `ExportJob`. Importing its types here would slow down every `send`."""
    host: str
    """The name by which the user knows the member."""


class Exporting(Message, frozen=True):
    """Reports the progress of an export."""

    done_bytes: Count
    total_bytes: Count


class Exported(Message, frozen=True):
    """The result of an export."""

    done: Done
    size: Count
    network_bytes: Count
    sender_bytes: Count
    """How much of that came from the node of the user's machine."""
    sender_wire_bytes: Count


FromHost = Exporting | Exported
ToHost = Export
