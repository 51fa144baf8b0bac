"""What the console reports about transfers, sizes and changes is true and complete."""

import re

import pytest

from gossipcache.requests import LimitsChange, PushRequest, TaskQuery
from gossipcache.testing import cluster
from tests.daemon.conftest import (
    GATEWAY,
    limit_uploads,
    make_content,
    open_console,
    save_screenshot,
)

pytestmark = [pytest.mark.external, pytest.mark.browser]

LIST_CUT_CELLS = """[...document.querySelectorAll("td")]
  .filter((one) => one.innerText.includes("iB") && one.scrollWidth > one.clientWidth)
  .map((one) => one.innerText)"""


def start_slow_push(page, source, name, target):
    source.import_bytes(make_content(name, 60), name, copies=1)
    source.client.send(LimitsChange(upload_rate=2 * 2**20))
    source.client.send(PushRequest(TaskQuery(name), (target,), no_wait=True))
    page.click("Transfers")
    page.wait_for_text("iB/s")


@pytest.mark.parametrize("victim", ["node-2", "node-3"], ids=["source", "receiver"])
def test_transfer_says_why_it_failed_when_machine_is_killed(window, victim):
    with cluster(nodes=3, settings=GATEWAY) as nodes, open_console(window, nodes[0]):
        start_slow_push(window, nodes[1], "model", "node-3")
        {"node-2": nodes[1], "node-3": nodes[2]}[victim].kill()
        window.wait_for_text("Failed at")
        row = window.evaluate("document.querySelector('tbody tr').innerText")
        assert "iB/s" not in row
        assert victim in row.partition("Failed at")[2]
        window.wait_for_text("0 transfers, 1 failed")
        save_screenshot(window, f"transfer-failed-{victim}")
        if victim == "node-3":  # After a dead source, the receiver goes on waiting for a while.
            window.click("Dismiss")
            window.wait_for_text("No transfers in progress")


def test_transfer_leaves_no_row_when_it_has_finished(console, pair):
    with limit_uploads(pair[0], 2 * 2**20):
        start_slow_push(console, pair[0], "finished", "node-2")
        console.evaluate("performance.clearResourceTimings()")
    console.wait_until("performance.getEntries().some((one) => one.name.includes('=finished'))")
    console.wait_for_text("No transfers in progress")
    assert "failed" not in console.evaluate("document.querySelector('main').innerText")


def test_spread_directory_is_one_transfer(window, tmp_path):
    for number in range(6):
        (tmp_path / f"{number}.bin").write_bytes(make_content(str(number), 12))
    with cluster(nodes=3, settings=GATEWAY) as nodes, open_console(window, nodes[0]):
        nodes[0].import_file(tmp_path, "spread", spread=True)
        nodes[0].client.send(LimitsChange(download_rate=2 * 2**20))
        nodes[0].client.send(PushRequest(TaskQuery("spread"), ("node-1",), no_wait=True))
        window.click("Transfers")
        window.wait_for_text("iB/s")
        assert window.evaluate("document.querySelectorAll('tbody tr').length") == 1
        save_screenshot(window, "transfer-spread")


def test_overview_gives_one_cache_size_and_what_must_stay(window):
    with cluster(nodes=2, settings=GATEWAY) as (node, other), open_console(window, node):
        node.import_bytes(make_content("mine", 3), "mine")
        other.import_bytes(make_content("theirs", 5), "theirs")
        node.get("theirs")
        (node.home / "not-cached").write_bytes(make_content("other", 2))
        window.click("Overview")
        window.wait_for_text("3.0 MiB must stay, 5.0 MiB may go")
        text = window.evaluate("document.querySelector('main').innerText")
        assert re.search(r"Cache size on this machine\s+8\.0 MiB", text)
        assert re.search(r"node-1\t.*8\.0 MiB of [^\t]+\t3\.0 MiB\t5\.0 MiB", text)
        assert re.search(r"node-2\t.*5\.0 MiB of [^\t]+\t5\.0 MiB\t0 B", text)
        table = "document.querySelector('.scroll')"
        assert window.evaluate(f"{table}.scrollWidth <= {table}.clientWidth")
        save_screenshot(window, "must-stay")


@pytest.mark.parametrize("view", ["Files", "Overview"])
def test_size_keeps_unit_when_it_has_four_digits(console, pair, view):
    pair[0].import_bytes(bytes(1000 * 1024), "wide")
    console.wait_for_text("1000.0 KiB")
    console.click(view)
    console.wait_for_text({"Files": "1000.0 KiB", "Overview": "node-2"}[view])
    widen = """for (const cell of document.querySelectorAll("td.size, .nodes td.number")) {
      cell.innerText = cell.innerText.endsWith("/s") ? "1000.0 MiB/s" : "1000.0 MiB";
    }"""
    assert console.evaluate(widen + LIST_CUT_CELLS) == []


@pytest.mark.parametrize(("names", "versions"), [(101, 1), (1, 9)])
def test_changes_say_so_when_they_are_cut_off(window, names, versions):
    with cluster(nodes=1, settings=GATEWAY) as (node,), open_console(window, node):
        node.import_bytes(b"data", "first")
        window.click("Changes")
        window.wait_until("document.querySelector('.summary').innerText === '1 change'")
        for name in range(names):
            for version in range(versions):
                node.import_bytes(b"%d" % version, f"name-{name}", replace=True)
        window.wait_for_text("Older changes are not listed")
