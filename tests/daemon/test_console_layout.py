"""Every view of the console fits the window. Screenshots go to `build/console/`."""

import pytest

from gossipcache.requests import LimitsChange, PushRequest, TaskQuery
from tests.daemon.conftest import make_content, save_screenshot

pytestmark = [pytest.mark.external, pytest.mark.browser]

NAME = "checkpoints/llama-8b-step-1200"
VIEWS = {
    "Transfers": "iB/s",
    "Overview": "Throughput",
    "Changes": "published",
    "Machines": "Scheduler ring",
    "Files": "images/base.tar",
}
LIST_HEADER_FAULTS = """(() => {
  const parts = [...document.querySelectorAll("body > header :is(a, button, span)")]
    .filter((one) => one.checkVisibility());
  const overlaps = (a, b) => a.left < b.right - 1 && b.left < a.right - 1
    && a.top < b.bottom - 1 && b.top < a.bottom - 1;
  return parts.filter((one) => {
    const box = one.getBoundingClientRect();
    return box.right > innerWidth || one.scrollWidth > one.clientWidth + 1
      || parts.some((other) => other !== one && overlaps(box, other.getBoundingClientRect()));
  }).map((one) => one.innerText);
})()"""
LIST_WHOLE_CELLS = """[...document.querySelectorAll("tbody tr:first-child > *")]
  .filter((one) => one.checkVisibility() && one.scrollWidth <= one.clientWidth)
  .filter((one) => one.getBoundingClientRect().right <= innerWidth)
  .map((one) => one.innerText).join(" ")"""


@pytest.fixture(scope="module", autouse=True)
def transfer(pair):
    """Start a push that lasts for minutes."""
    for content in (b"first", b"second"):
        pair[1].import_bytes(content, "images/base.tar", replace=True, copies=2)
    pair[0].import_bytes(make_content(NAME, 60), NAME, copies=1)
    pair[0].client.send(LimitsChange(upload_rate=2**19))
    pair[0].client.send(PushRequest(TaskQuery(NAME), ("node-2",), no_wait=True))


@pytest.mark.parametrize("width", [390, 520, 620, 700, 1080, 1280])
def test_transfer_and_header_are_whole(console, width):
    console.set_viewport(width, 700)
    console.click("Transfers")
    console.wait_until("document.querySelector('tbody').innerText.includes('node-1')")
    cells = console.evaluate(LIST_WHOLE_CELLS)
    for text in ("node-1", "node-2", "% of 60.0 MiB"):
        assert text in cells
    assert console.evaluate("document.querySelector('tbody progress').checkVisibility()")

    widest_header = """
      document.querySelector("#sign-out").hidden = false;
      document.querySelector("#health span:nth-child(2)").innerText = "19 of 20 machines online";
    """
    assert console.evaluate(widest_header + LIST_HEADER_FAULTS) == []


@pytest.mark.parametrize("width", [390, 700, 1280])
def test_page_is_no_wider_than_window(console, width):
    def check(name):
        save_screenshot(console, f"{name}-{width}")
        assert console.evaluate("document.documentElement.scrollWidth") <= width

    console.set_viewport(width, 720)
    for view, text in VIEWS.items():
        console.click(view)
        console.wait_for_text(text)
        check(view.lower())
    console.click("images/base.tar")
    console.wait_for_text("Roll back…")
    check("panel")
    console.click("Replace…")
    check("dialog")
    console.click("Cancel")
    console.click("Overview")
    console.wait_for_text("Throughput")
    with console.blocked_urls("*/api/*"):
        console.wait_for_text("This view is out of date")
        check("stale")
