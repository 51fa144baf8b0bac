"""Find out which routes the exports of a table take, in this process and in its commands.

`python -m tests.promises.routes LOG ARGUMENT...` is `gossipcache ARGUMENT...`, with a route log.
"""

import logging
import re
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from gossipcache.__main__ import main
from gossipcache.client.commands.export.plan import Route

_STEP = re.compile(r"the export of '(?P<name>.*)' takes the step (?P<step>\w+):")


class RouteLog:
    """A file to which any number of processes append the steps of their exports."""

    def __init__(self, path: Path) -> None:
        self._path = path
        path.touch()

    @property
    def command(self) -> list[str]:
        """The words that stand for `gossipcache`. The fork server can run them."""
        return [sys.executable, "-P", "-m", "tests.promises.routes", str(self._path)]

    @contextmanager
    def record(self) -> Iterator[None]:
        """Log the exports of this process too."""
        logger = logging.getLogger("gossipcache.client.commands.export")
        old_level = logger.level
        with closing(logging.FileHandler(self._path)) as handler:
            logger.addHandler(handler)
            logger.setLevel(logging.DEBUG)
            try:
                yield
            finally:
                logger.setLevel(old_level)
                logger.removeHandler(handler)

    def read_routes(self, name: str | None = None) -> set[Route]:
        """Return the routes that the exports of `name` have taken, or those of all exports."""
        routes = set()
        for match in _STEP.finditer(self._path.read_text()):
            if name in (None, match["name"]) and match["step"] in Route.__members__:
                routes.add(Route[match["step"]])
        return routes


if __name__ == "__main__":
    with RouteLog(Path(sys.argv.pop(1))).record():
        sys.exit(main())
