"""The console works without a mouse."""

import json

import pytest

pytestmark = [pytest.mark.external, pytest.mark.browser]

IS_IN_PANEL = "document.activeElement.closest('aside')"
IS_IN_SEARCH = "document.activeElement.type === 'search'"


@pytest.fixture(scope="module", autouse=True)
def entries(pair):
    for name in ("group/a", "group/b", *(f"item-{number}" for number in range(6))):
        pair[0].import_bytes(b"data", name)


def wait_for_focus(page, text):
    page.wait_until(f"document.activeElement.innerText === {json.dumps(text)}")


def focus_row(page, name):
    page.wait_for_text(name)
    page.press("/")
    page.type_text(name)
    page.press("ArrowDown")
    wait_for_focus(page, name)


def test_skip_link_stays_in_view(console):
    console.press("Tab")
    wait_for_focus(console, "Skip to content")
    console.press("Enter", "Tab")
    console.wait_until(IS_IN_SEARCH)
    assert console.evaluate("location.hash") == "#/entries"


def test_arrows_move_between_search_and_rows(console):
    console.wait_for_text("item-0")
    console.press("/", "ArrowDown", "ArrowDown")
    wait_for_focus(console, "item-0")
    console.press("ArrowUp", "ArrowUp")
    console.wait_until(IS_IN_SEARCH)


def test_arrows_work_when_group_was_opened(console):
    console.wait_for_text("group/")
    console.press("/", "ArrowDown", "Enter")
    console.wait_for_text("All files")
    console.press("ArrowDown")
    wait_for_focus(console, "a")


@pytest.mark.parametrize("width", [390, 1280])
@pytest.mark.parametrize("closing_keys", [("Escape",), ("Tab", "Enter")])
def test_focus_moves_into_panel_and_back(console, width, closing_keys):
    console.set_viewport(width, 700)
    focus_row(console, "item-1")
    console.press("Enter")
    console.wait_for_text("Download")
    console.press("Tab", "Tab")
    wait_for_focus(console, "Download")
    console.press("Escape")
    wait_for_focus(console, "item-1")

    console.press("Enter")
    console.wait_until(IS_IN_PANEL)
    console.press(*closing_keys)
    wait_for_focus(console, "item-1")


def test_focus_stays_in_panel_when_its_button_disappears(console, pair):
    pair[0].import_bytes(b"other", "item-2", replace=True)
    focus_row(console, "item-2")
    console.press("Enter")
    console.wait_for_text("Roll back…")
    console.press(*["Tab"] * 7)
    wait_for_focus(console, "Roll back…")
    console.press("Enter", "Tab", "Enter")
    console.wait_until("document.querySelectorAll('.versions li').length === 3")
    console.wait_until(IS_IN_PANEL)


def test_row_keeps_focus_when_earlier_row_is_deleted(console, pair):
    console.wait_for_text("item-4")
    console.press("/")
    console.type_text("item")
    console.press(*["ArrowDown"] * 6)
    wait_for_focus(console, "item-5")
    pair[1].delete("item-4")
    console.wait_until("!document.body.innerText.includes('item-4')")
    wait_for_focus(console, "item-5")


def test_escape_stays_in_view_when_panel_was_left_open(console):
    console.click("item-0")
    console.wait_for_text("Download")
    console.click("Machines")
    console.wait_for_text("Scheduler ring")
    console.press("Escape")
    assert console.evaluate("location.hash") == "#/members"
