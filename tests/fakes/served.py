"""A `FakeNode` behind the real control API, run in a thread for testing synchronous clients."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import trio
import trio.testing

from gossipcache.daemon.listeners import ControlServer
from gossipcache.home.directory import Home, RunningNode
from tests.fakes.node import FakeNode


class FakeDaemon:
    """A running control server and its fake node. Use `run_on_loop` to call into its event loop."""

    def __init__(self, home: Home) -> None:
        self.home = home
        self.shared_home = Home(home.path / "shared")
        """Clients of this home connect to the shared socket."""
        self.node = FakeNode()
        self.stopped = threading.Event()
        self._ready = threading.Event()
        self._token: trio.lowlevel.TrioToken | None = None
        self._scope = trio.CancelScope()

    def run(self) -> None:
        trio.run(self._main)

    async def _main(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        self.shared_home.prepare()
        shared = self.shared_home.prepare_control_path()
        with self.home.lock_node(), self._scope:
            async with trio.open_nursery() as nursery:
                server = ControlServer(self.home, self.node, self._scope.cancel)
                await nursery.start(server.serve, shared)
                self.home.write_running_node(RunningNode(os.getpid(), "foreground"))
                self._ready.set()
        self.stopped.set()

    def run_on_loop(self, call: Callable[[], object]) -> None:
        assert self._token is not None
        trio.from_thread.run_sync(call, trio_token=self._token)

    def wait_for(self, event: trio.Event) -> None:
        """Block the calling thread until `event` is set on the server's event loop."""
        assert self._token is not None

        async def wait() -> None:
            with trio.fail_after(10):
                await event.wait()

        trio.from_thread.run(wait, trio_token=self._token)

    def wait_until_idle(self) -> None:
        """Block the calling thread until all of the server's tasks are blocked."""
        assert self._token is not None
        trio.from_thread.run(trio.testing.wait_all_tasks_blocked, 0.01, trio_token=self._token)

    def start(self) -> threading.Thread:
        thread = threading.Thread(target=self.run)
        thread.start()
        assert self._ready.wait(10)
        return thread

    def stop(self) -> None:
        if not self.stopped.is_set():
            self.run_on_loop(self._scope.cancel)


@contextmanager
def run_fake_daemon(home: Home) -> Iterator[FakeDaemon]:
    """Serve a fake node from `home` for the duration of the block."""
    home.prepare()
    fake = FakeDaemon(home)
    thread = fake.start()
    try:
        yield fake
    finally:
        fake.stop()
        thread.join(10)
        assert not thread.is_alive()
