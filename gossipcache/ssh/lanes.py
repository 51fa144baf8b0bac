"""Open further logins to a host, over which `striping` can spread a stream.

Each runs `scripts/lane.sh` instead of Python, so it costs the host little and leaves nothing.
"""

import logging
import os
import subprocess

import trio

from gossipcache.ssh.connection import HostConnection, wait_for_process
from gossipcache.ssh.launcher import Launcher
from gossipcache.ssh.messages.common import LanePipes

_log = logging.getLogger(__name__)

ATTACH_TIMEOUT_S = 15.0
MAX_BANNER_BYTES = 64 * 1024
_ATTACHED_LINE = b"gossipcache-lane\n"


class Lanes:
    """The further logins of a `connection`. They end with it, and it fails with any of them."""

    def __init__(self, launcher: Launcher, connection: HostConnection, *, is_pull: bool) -> None:
        self._launcher = launcher
        self._connection = connection
        self._is_pull = is_pull
        self._attached: dict[int, subprocess.Popen[bytes]] = {}
        self._is_narrowed = False

    async def log_in(self, count: int) -> bool:
        """Try to add `count` lanes, and return whether there are any.

        Failed logins get people banned. So we try one first, and double their number only while
        all succeed. That also stays below `MAX_CONCURRENT_LOGINS`.
        """
        launcher, host = self._launcher, self._connection.host
        pipes = self._connection.take_lane_pipes()
        if pipes is None:
            return False
        if not await trio.to_thread.run_sync(launcher.may_add_lanes, host):
            return False
        count = min(count, len(pipes.pipes))
        while len(self._attached) < count:
            wanted = min(count, 2 * len(self._attached) + 1)
            async with trio.open_nursery() as nursery:
                for index in range(len(self._attached), wanted):
                    nursery.start_soon(self._connection.nursery.start, self._run_lane, pipes, index)
            if len(self._attached) < wanted:
                launcher.disable_lanes(host)
                break
        return bool(self._attached)

    async def use(self) -> None:
        """Spread the content over all lanes."""
        _log.debug("%s: using %d further connections", self._connection.host, len(self._attached))
        pipes = {}
        for index, process in self._attached.items():
            pipe = process.stdout if self._is_pull else process.stdin
            assert pipe is not None
            pipes[index] = pipe
        await self._connection.stripe(pipes, is_pull=self._is_pull)

    async def close(self) -> None:
        """Go back to one connection. Each lane first delivers what it has taken."""
        _log.debug("%s: further connections bring no gain", self._connection.host)
        self._is_narrowed = True
        await self._connection.narrow()

    async def _run_lane(
        self, pipes: LanePipes, index: int, task_status: trio.TaskStatus[None]
    ) -> None:
        descriptor, inode = pipes.pipes[index]
        direction = "pull" if self._is_pull else "push"
        arguments = direction, pipes.boot_id, pipes.pid, descriptor, inode, pipes.exit_descriptor
        with self._launcher.start_lane(self._connection.host, *map(str, arguments)) as process:
            try:
                if await _wait_until_attached(process):
                    self._attached[index] = process
                task_status.started()
                if index in self._attached:
                    await self._watch_lane(process)
            finally:
                process.kill()

    async def _watch_lane(self, process: subprocess.Popen[bytes]) -> None:
        status = await wait_for_process(process)
        if status or not self._is_narrowed:  # Its frames are lost.
            await self._connection.abort()


async def _wait_until_attached(process: subprocess.Popen[bytes]) -> bool:
    """Skip what the user's shell prints, up to the line of `scripts/lane.sh`."""
    assert process.stdout is not None
    output = b""
    with trio.move_on_after(ATTACH_TIMEOUT_S):
        while len(output) < MAX_BANNER_BYTES and not output.endswith(_ATTACHED_LINE):
            await trio.lowlevel.wait_readable(process.stdout)
            data = os.read(process.stdout.fileno(), MAX_BANNER_BYTES)
            if not data:
                break
            output += data
    return output.endswith(_ATTACHED_LINE)
