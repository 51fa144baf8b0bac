"""Fixtures for the browser tests of the web console."""

import random
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from gossipcache.requests import LimitsChange
from gossipcache.testing import LocalNode, cluster
from tests.browser import Page, open_browser
from tests.e2e.cluster import wait_until
from tests.gateway.conftest import GatewayClient

GATEWAY = {"gateway.listen": "127.0.0.1:0"}
SCREENSHOTS = Path(__file__).parents[2] / "build" / "console"


@pytest.fixture(scope="module")
def window(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Page]:
    """Share one browser between the tests of a module, because it is slow to start."""
    with open_browser(tmp_path_factory.mktemp("browser")) as page:
        yield page


@pytest.fixture(scope="module")
def pair() -> Iterator[list[LocalNode]]:
    """Start two nodes with gateways."""
    with cluster(nodes=2, settings=GATEWAY) as nodes:
        yield nodes


@pytest.fixture
def console(window: Page, pair: list[LocalNode]) -> Iterator[Page]:
    """Open the Files view of the first node of `pair`."""
    with open_console(window, pair[0]):
        window.wait_for_text("2 machines online")
        yield window


@contextmanager
def open_console(page: Page, node: LocalNode) -> Iterator[None]:
    """Show the Files view of `node` during the block, and check that no script has failed."""
    page.problems.clear()
    page.set_viewport(1280, 720)
    page.open(f"http://{GatewayClient(node).address}/ui/#/entries")
    try:
        yield
    finally:
        page.open("about:blank")
    assert not page.problems


@contextmanager
def limit_uploads(node: LocalNode, bytes_per_s: int) -> Iterator[None]:
    node.client.send(LimitsChange(upload_rate=bytes_per_s))
    try:
        yield
    finally:
        node.client.send(LimitsChange(upload_rate=0))


def make_content(seed: str, mib: int) -> bytes:
    return random.Random(seed).randbytes(mib * 2**20)


def wait_for_download(page: Page, name: str, content: bytes) -> None:
    """Wait until a download whose name matches the glob `name` has `content`."""

    def is_saved() -> bool:
        return any(path.read_bytes() == content for path in page.directory.glob(name))

    wait_until(is_saved, f"{name} is saved")


def save_screenshot(page: Page, name: str) -> None:
    """Save a screenshot in `build/console/`, for a developer to look at."""
    SCREENSHOTS.mkdir(parents=True, exist_ok=True)
    page.save_screenshot(SCREENSHOTS / f"{name}.png")
