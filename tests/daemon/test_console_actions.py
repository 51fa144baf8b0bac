"""The console's actions do what they say, and say what they did."""

import unicodedata

import pytest

from gossipcache.testing import cluster
from tests.daemon.conftest import (
    GATEWAY,
    limit_uploads,
    make_content,
    open_console,
    wait_for_download,
)
from tests.e2e.cluster import wait_until

pytestmark = [pytest.mark.external, pytest.mark.browser]


def start_import(page, path, content):
    path.write_bytes(content)
    page.click("Import…")
    page.choose_file(path)
    page.click("Import")


def test_cancel_stops_import_when_file_is_uploading(console, pair, tmp_path):
    with console.slow_link(upload_bytes_per_s=2**20):
        start_import(console, tmp_path / "cancelled", make_content("cancelled", 20))
        console.wait_for_text("of 20.0 MiB")
        console.click("Cancel")
        console.wait_for_text("Cancelled the import of cancelled")
    assert not pair[0].exists("cancelled")


def test_cancel_is_too_late_when_import_creates_copies(console, pair, tmp_path):
    with limit_uploads(pair[0], 2**20):
        start_import(console, tmp_path / "copying", make_content("copying", 20))
        console.wait_for_text("Creating copies")
        console.click("Cancel")
        console.wait_for_text("too late to cancel")
    console.wait_for_text("Imported copying: 20.0 MiB, 2 copies")


def test_cancel_is_too_late_when_push_has_started(console, pair):
    pair[0].import_bytes(make_content("pushed", 20), "pushed", copies=1)
    with limit_uploads(pair[0], 2**20):
        console.click("pushed")
        console.click("Push…")
        console.check_box("all")
        console.click("Push")
        console.wait_until("document.querySelector('dialog progress')")
        console.press("Escape")
        console.wait_for_text("too late to cancel")
    console.wait_for_text("2 machines have pushed")


def test_push_counts_earlier_copies(console, pair):
    pair[0].import_bytes(b"data", "single", copies=1)
    console.click("single")
    console.click("Push…")
    console.wait_for_text("all machines")
    console.evaluate("document.querySelector('.choices label:last-child').click()")
    console.click("Push")
    console.wait_for_text("2 machines have single")


def test_downloads_all_arrive_when_link_is_slow(console, pair, tmp_path):
    files = {name: make_content(name, 2) for name in ("a.bin", "b.bin", "c.bin")}
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    pair[1].import_file(tmp_path, "shards", copies=1)
    console.click("shards")
    console.click("List files")
    console.wait_for_text("Files (3)")
    with limit_uploads(pair[1], 2 * 2**20), console.slow_link(latency_ms=500):
        for name in files:
            console.click(name)
        for name, content in files.items():
            wait_for_download(console, name, content)


def test_download_reports_error_when_node_has_died(window):
    with cluster(nodes=1, settings=GATEWAY) as (node,), open_console(window, node):
        node.import_bytes(b"data", "lost")
        window.click("lost")
        window.wait_for_text("Download")
        window.evaluate("window.fetch = () => new Promise(() => {})")  # Keeps the panel as it is.
        node.kill()
        window.click("Download")
        window.wait_for_text("Cannot download 'lost'")


def test_download_reports_error_when_entry_was_deleted(console, pair):
    pair[0].import_bytes(b"data", "gone")
    console.click("gone")
    console.wait_for_text("Download")
    console.evaluate("window.fetch = () => new Promise(() => {})")
    pair[1].delete("gone")
    console.click("Download")
    console.wait_until("document.querySelector('.message.error').innerText.includes('gone')")


def test_import_is_named_after_file_when_no_name_is_typed(console, pair, tmp_path):
    for name in ("docs/a", "docs/b"):
        pair[0].import_bytes(b"data", name)
    start_import(console, tmp_path / "top.txt", b"top")
    console.wait_for_text("Imported top.txt")
    console.click("docs/")
    console.wait_for_text("All files")
    start_import(console, tmp_path / "inner.txt", b"inner")
    console.wait_for_text("Imported docs/inner.txt")

    console.click("Import…")
    console.choose_file(tmp_path / "top.txt")
    console.fill("name", "typed/")
    console.click("Import")
    console.wait_for_text("Imported typed/top.txt")
    assert pair[1].read("docs/inner.txt") == b"inner"


def test_import_keeps_copies_when_it_replaces(window, tmp_path):
    with cluster(nodes=4, settings=GATEWAY) as (node, *_), open_console(window, node):
        node.import_bytes(b"first", "precious", copies=4)
        (tmp_path / "precious").write_bytes(b"second")
        window.click("Import…")
        window.choose_file(tmp_path / "precious")
        window.check_box("true")
        window.click("Import")
        window.wait_for_text("Replaced precious: 6 B, 4 copies")


def test_import_leaves_node_healthy_when_it_has_no_cluster(window, tmp_path):
    with cluster(nodes=1, settings=GATEWAY) as (node,), open_console(window, node):
        start_import(window, tmp_path / "only", b"data")
        window.wait_for_text("Imported only")
        message = window.evaluate("document.querySelector('.message p').innerText")
        assert message == "Imported only: 4 B, 1 copy."
        window.click("Overview")
        window.wait_for_text("Healthy")


def test_reload_asks_first_only_when_file_is_uploading(console, tmp_path, monkeypatch):
    monkeypatch.setattr(console, "may_leave", False)
    monkeypatch.setattr(console, "prompts", [])
    with console.slow_link(upload_bytes_per_s=2**16):
        start_import(console, tmp_path / "reloaded", make_content("reloaded", 2))
        console.wait_for_text("of 2.0 MiB")
        console.press("Tab")  # A browser asks only if the user has touched the page.
        console.evaluate("location.reload()")
        wait_until(lambda: console.evaluate("true") and console.prompts, "the browser asks")
    console.wait_for_text("Imported reloaded")
    console.reload()
    assert console.prompts == ["beforeunload"]


def test_import_succeeds_when_quorum_is_lost(window, tmp_path):
    with cluster(nodes=2, settings=GATEWAY) as (node, other), open_console(window, node):
        other.kill()
        window.wait_for_text("no quorum")
        start_import(window, tmp_path / "alone", b"data")
        window.wait_for_text("Imported alone")
        assert node.read("alone") == b"data"


def test_import_blames_name_when_it_is_too_long(console, tmp_path):
    (tmp_path / "file").write_bytes(b"data")
    console.click("Import…")
    console.choose_file(tmp_path / "file")
    console.fill("name", "n" * 50_000)
    console.click("Import")
    console.wait_for_text("is too long")


@pytest.mark.parametrize("change", ["replaced", "deleted", "restored"])
@pytest.mark.parametrize("action", ["Replace", "Roll back", "Delete"])
def test_action_changes_nothing_when_entry_has_changed(console, pair, tmp_path, action, change):
    name, writer = f"{action}-{change}", pair[1]
    for content in (b"first", b"second"):
        writer.import_bytes(content, name, replace=True)
    console.click(name)
    console.click(f"{action}…")
    if action == "Replace":
        (tmp_path / "mine").write_bytes(b"mine")
        console.choose_file(tmp_path / "mine")
    if change == "deleted":
        writer.delete(name)
    else:
        writer.import_bytes(b"third", name, replace=True)
    if change == "restored":
        writer.rollback(name)
    history = writer.history(name)
    console.click(action)
    console.wait_for_text("It has changed")
    assert writer.history(name) == history


def test_replace_changes_nothing_when_entry_changes_during_upload(console, pair, tmp_path):
    pair[1].import_bytes(b"first", "contested")
    (tmp_path / "mine").write_bytes(make_content("contested", 2))
    console.click("contested")
    console.click("Replace…")
    console.choose_file(tmp_path / "mine")
    with console.slow_link(upload_bytes_per_s=2**16):
        console.click("Replace")
        console.wait_for_text("of 2.0 MiB")
        pair[1].import_bytes(b"theirs", "contested", replace=True)
    console.wait_for_text("It has changed")
    assert pair[0].read("contested") == b"theirs"


@pytest.mark.parametrize("action", ["Replace", "Roll back", "Delete"])
def test_action_succeeds_when_content_was_imported_twice(console, pair, tmp_path, action):
    name = f"{action}-repeated"
    for content in (b"first", b"second", b"second"):
        pair[1].import_bytes(content, name, replace=True)
    console.click(name)
    console.click(f"{action}…")
    if action == "Replace":
        (tmp_path / "mine").write_bytes(b"mine")
        console.choose_file(tmp_path / "mine")
    console.click(action)
    console.wait_until("!document.querySelector('dialog')")
    content = pair[1].read(name) if pair[1].exists(name) else None
    assert content == {"Replace": b"mine", "Roll back": b"first", "Delete": None}[action]


def test_deleted_name_has_no_actions_when_it_is_now_inside_directory(console, pair, tmp_path):
    pair[0].import_bytes(b"data", "outer/inner")
    pair[0].delete("outer/inner")
    (tmp_path / "inner").write_bytes(b"data")
    pair[0].import_file(tmp_path, "outer")
    console.click("Changes")
    console.click("outer/inner")
    console.wait_for_text("deleted by")
    assert console.evaluate("document.querySelector('aside [data-do]')") is None


@pytest.mark.parametrize("name", [".", ".."])
def test_entry_can_be_used_when_name_is_dot_segment(console, pair, name):
    pair[1].import_bytes(b"data", name)
    console.click(name)
    console.click("Pin")
    console.click("Unpin")
    console.click("Delete…")
    console.click("Delete")
    console.wait_for_text(f"Deleted {name}.")
    assert not pair[1].exists(name)


@pytest.mark.parametrize("typed", ["CAF\u00c9", "CAFE\u0301", "cafe"])
def test_search_ignores_accents(console, pair, typed):
    pair[0].import_bytes(b"data", unicodedata.normalize("NFC", "café-composed"))
    pair[0].import_bytes(b"data", unicodedata.normalize("NFD", "café-decomposed"))
    console.press("/")
    console.type_text(typed)
    console.wait_until("document.querySelector('.summary').innerText.startsWith('2 of ')")
