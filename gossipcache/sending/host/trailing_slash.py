"""Warn a user who expects `send SOURCE/ --to DIR` to fill DIR itself, as rsync does."""

import os
import shlex
from pathlib import Path

from gossipcache.home.user_home import contains_user_home
from gossipcache.protocol.listing import Listing
from gossipcache.sending.host.output import Output
from gossipcache.ssh.channel import SenderChannel
from gossipcache.ssh.destinations import Destination, format_destination
from gossipcache.ssh.messages.send import Compare
from gossipcache.system.os_errors import suppress_failed_call


def warn_about_trailing_slash(channel: SenderChannel, request: Compare, output: Output) -> None:
    """Give the command that updates DIR, if DIR has files with the names of the source's."""
    if request.options.slash_command is None or len(output.names) > 1:
        return
    directory = Path(os.path.realpath(output.directory))
    if contains_user_home(directory):
        return  # With --delete, that command would empty the home.
    if not _has_namesake(bytes(directory), output.listing):
        return
    target = format_destination(Destination(request.host, str(directory.parent)))
    options = shlex.join(["--to", target, "--as", directory.name])
    channel.warn(
        f"the output is {directory / output.names[0]}, because a trailing slash has no effect",
        f"to update {directory} itself (try --dry-run before you add --delete):"
        f" {os.fsdecode(request.options.slash_command)} {options}",
    )


def _has_namesake(directory: bytes, listing: Listing) -> bool:
    with suppress_failed_call():
        present = set(os.listdir(directory))
        for entry in listing.files():
            _, _, inner_path = entry.path.partition(b"/")
            may_exist = inner_path.partition(b"/")[0] in present  # This saves most lookups.
            if may_exist and os.path.isfile(os.path.join(directory, inner_path)):
                return True
    return False
