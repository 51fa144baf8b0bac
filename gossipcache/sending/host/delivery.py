"""The state that a host holds while it updates an output, and the way in which it lets go."""

from contextlib import ExitStack
from dataclasses import dataclass

from gossipcache.sending.host.output import Output
from gossipcache.sending.host.partial import PartialDirectory
from gossipcache.ssh.channel import SenderChannel
from gossipcache.ssh.messages.common import Done
from gossipcache.ssh.messages.send import Compare, Prepare, Removed


@dataclass
class Delivery:
    """An update whose plan is known. The methods block."""

    channel: SenderChannel
    request: Compare
    plan: Prepare
    output: Output
    partial: PartialDirectory
    locks: ExitStack
    needs_room: bool
    """Whether the old files have yet to go for the new ones to fit."""

    def remove_old_files(self) -> None:
        if self.needs_room:
            self.channel.send(Removed(self.output.find_old_files().remove()))
            self.needs_room = False

    def finish(self, done: Done) -> None:
        """Let the next command have the committed output, and tell the sender.

        We may serve other hosts for long. One of them may be waiting for that very command.
        """
        self.partial.retire(self.output.token)
        self.output.save_digests()
        self.locks.close()
        self.channel.send(done)
