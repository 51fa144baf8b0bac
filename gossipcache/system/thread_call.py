"""Run a function in a thread that does not outlive its caller.

The library runs inside other programs, where `ThreadPoolExecutor` will not do: it refuses work once
the main thread has ended. A thread that lingers could also hold a lock while the program forks.
"""

from collections.abc import Callable
from threading import Thread


class ThreadCall[R]:
    """A call that starts at once in a new thread. Use `closing` to wait for it on every path.

    The thread only saves time. If none can start, the constructor makes the call itself.
    """

    _value: R

    def __init__(self, function: Callable[..., R], *arguments: object) -> None:
        self._error: BaseException | None = None
        self._thread = Thread(target=self._run, args=(function, *arguments))
        try:
            self._thread.start()
        except RuntimeError:
            self._value = function(*arguments)

    def _run(self, function: Callable[..., R], *arguments: object) -> None:
        try:
            self._value = function(*arguments)
        except BaseException as error:
            self._error = error

    def close(self) -> None:
        """Wait until the thread has ended."""
        if self._thread.ident is not None:
            self._thread.join()

    def result(self) -> R:
        """Wait for the function, and return its value or raise its exception."""
        self.close()
        if self._error is not None:
            raise self._error
        return self._value
