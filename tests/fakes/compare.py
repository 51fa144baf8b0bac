"""The first message of a `send`, for tests that play the sender."""

from gossipcache.model.path_filter import ALL_PATHS
from gossipcache.ssh.messages.send import Compare, CompareOptions


def make_compare(
    directory: bytes, listing: bytes = b"", *, delete: bool = False, source_host: str | None = None
) -> Compare:
    options = CompareOptions(
        run_id="run",
        delete=delete,
        dry_run=False,
        lists_changes=False,
        checksum=False,
        path_filter=ALL_PATHS,
        remove_first=False,
        source_host=source_host,
        sender="",
        slash_command=None,
    )
    return Compare(options, 0, "a", directory, listing)
