"""The console keeps itself up to date, or says that it is not."""

import json
import time

import pytest

from gossipcache.testing import cluster
from tests.daemon.conftest import GATEWAY, open_console
from tests.gateway.conftest import WRITE_TOKEN, write_token_file

pytestmark = [pytest.mark.external, pytest.mark.browser]

CAN_WRITE = "document.querySelector('.write').checkVisibility()"
IS_GREEN = "document.querySelector('#health .good')"


def delay_next_request(page, path, delay_ms):
    """Hold back one request for `path`. `window.requestCount` counts all of them."""
    page.evaluate(
        f"""{{
          const fetchFromNode = fetch;
          window.requestCount = 0;
          window.fetch = async (url, options) => {{
            if (url.startsWith("api/{path}?") && ++window.requestCount === 1) {{
              await new Promise((resolve) => setTimeout(resolve, {delay_ms}));
            }}
            return fetchFromNode(url, options);
          }};
        }}"""
    )


@pytest.mark.parametrize(("view", "path"), [("Transfers", "transfers"), ("Changes", "changes")])
def test_polling_resumes_when_one_response_was_slow(console, view, path):
    with console.slow_link(latency_ms=500):  # A slow response for another view does not count.
        console.reload()
        console.wait_for_text("No files yet")
    delay_next_request(console, path, 2000)
    started_at = time.monotonic()
    console.click(view)
    console.wait_until("requestCount >= 2")
    assert time.monotonic() - started_at < 10


def test_header_and_navigation_work_when_view_hangs(window):
    with cluster(nodes=2, settings=GATEWAY) as (viewer, other), open_console(window, viewer):
        window.wait_until(IS_GREEN)
        delay_next_request(window, "transfers", 600_000)
        window.click("Transfers")
        other.kill()
        window.wait_for_text("1 of 2 machines online")
        window.wait_for_text("This view is out of date")
        window.click("Machines")
        window.wait_for_text("Scheduler ring")
        window.wait_until("!document.body.innerText.includes('This view')")


def test_header_is_not_green_when_its_request_hangs(console):
    console.wait_until(IS_GREEN)
    delay_next_request(console, "members", 600_000)
    console.wait_until(f"!{IS_GREEN}")
    console.wait_for_text("no response for")


def test_view_is_marked_until_node_responds_again(console):
    console.click("Overview")
    console.wait_for_text("Healthy")
    with console.blocked_urls("*/api/*"):
        console.wait_for_text("This view is out of date")
        console.wait_until(f"!{IS_GREEN}")
    console.wait_until(f"{IS_GREEN} && !document.body.innerText.includes('This view')")


def test_files_are_not_called_absent_when_listing_fails(console):
    with console.blocked_urls("*/api/entries*"):
        console.reload()
        console.wait_for_text("This view is out of date")
        assert "No files" not in console.evaluate("document.body.innerText")


def test_write_buttons_appear_when_permission_request_has_failed_once(console):
    with console.blocked_urls("*/api/permission*"):
        console.reload()
        console.wait_for_text("is not responding")
        assert not console.evaluate(CAN_WRITE)
    console.wait_until(CAN_WRITE)


@pytest.mark.parametrize("pasted", [f"\u201c{WRITE_TOKEN}\u201d", f"{WRITE_TOKEN}\u200b", "é"])
def test_prompt_stays_when_token_is_not_ascii(window, tmp_path, pasted):
    write_token_file(tmp_path / "tokens")
    settings = GATEWAY | {"gateway.tokens": str(tmp_path / "tokens")}
    with cluster(nodes=1, settings=settings) as (node,), open_console(window, node):
        window.wait_for_text("Sign in")
        window.fill("token", pasted)
        window.click("Sign in")
        window.wait_for_text("Invalid token")
        window.reload()
        window.wait_for_text("Sign in")

        # A reload during the attempt finds the token stored.
        window.evaluate(f"sessionStorage.setItem('gossipcache-token', {json.dumps(pasted)})")
        window.reload()
        window.wait_for_text("Invalid token")
        window.fill("token", WRITE_TOKEN)
        window.click("Sign in")
        window.wait_until(CAN_WRITE)
