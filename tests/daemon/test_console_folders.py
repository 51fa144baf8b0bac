"""The console describes, pushes and deletes folders, and opens directories of any size."""

import pytest

from gossipcache.testing import cluster
from tests.daemon.conftest import (
    GATEWAY,
    make_content,
    open_console,
    save_screenshot,
    wait_for_download,
)

pytestmark = [pytest.mark.external, pytest.mark.browser]


def test_folder_can_be_pushed_and_deleted(console, pair):
    for name in ("run/a", "run/deep/b", "run-2/a"):
        pair[0].import_bytes(make_content(name, 1), name, copies=1)
    console.click("run/")
    console.wait_for_text("Whole. 2.0 MiB in 2 entries, with at least 1 copy of each.")
    console.click("Push folder…")
    console.check_box("all")
    console.click("Push")
    console.wait_for_text("Pushed run/ to 2 machines")
    assert pair[1].stat("run/", local=True).files == 2
    console.wait_for_text("at least 2 copies of each")
    save_screenshot(console, "folder")

    console.click("Delete folder…")
    console.wait_for_text("(2 entries, 2.0 MiB)")
    console.click("Delete")
    console.wait_for_text("Deleted run/.")
    console.wait_for_text("run-2/a")
    assert [entry.name for entry in pair[1].list("run")] == ["run-2/a"]


def test_folder_stays_when_it_has_changed_since_it_was_shown(console, pair):
    for name in ("busy/a", "busy/b"):
        pair[1].import_bytes(b"data", name)
    console.click("busy/")
    console.click("Delete folder…")
    pair[1].import_bytes(b"data", "busy/c")
    console.click("Delete")
    console.wait_for_text("It has changed")
    assert len(pair[1].list("busy/")) == 3


def test_folder_delete_takes_only_chosen_tag(console, pair):
    for name, tag in (("tagged/a", ""), ("tagged/a", "<b>v1"), ("tagged/b", "<b>v1")):
        pair[0].import_bytes(b"data", name, tag=tag)
    console.click("tagged/")
    console.wait_for_text("4 B in 1 entry")
    console.evaluate("document.querySelector('.folder select').focus()")
    console.press("ArrowDown")
    console.wait_for_text("8 B in 2 entries")
    console.click("Delete folder…")
    console.wait_for_text("tagged/ tag <b>v1 will be deleted")
    console.click("Delete")
    console.wait_for_text("4 B in 1 entry")
    assert [(entry.name, entry.tag) for entry in pair[1].list("tagged/")] == [("tagged/a", "")]


def test_folder_is_not_whole_when_file_has_no_copy(window):
    with cluster(nodes=3, settings=GATEWAY) as (node, holder, _), open_console(window, node):
        node.import_bytes(make_content("kept", 1), "step/kept")
        holder.import_bytes(make_content("lost", 1), "step/<i>lost")
        holder.kill()
        window.wait_for_text("1 missing")
        window.click("step/")
        window.wait_for_text("Not whole. 2.0 MiB in 2 entries. Without a reachable copy: <i>lost.")
        save_screenshot(window, "folder-not-whole")
        window.click("Delete folder…")
        window.click("Delete")
        window.wait_for_text("Deleted step/")
        assert not node.list("step/")


def search_directory(page, text):
    page.evaluate("document.querySelector('aside input').select()")
    page.type_text(text)


def test_any_file_of_large_directory_can_be_found_and_downloaded(console, pair, tmp_path):
    for number in range(1998):
        (tmp_path / f"{number:04}.txt").write_text(f"file {number}")
    (tmp_path / "two\nlines").write_bytes(b"line break")
    (tmp_path / "%41 café").write_bytes(b"percent")
    pair[0].import_file(tmp_path, "large")
    console.click("large")
    console.click("Show more (1,500 left)")
    console.wait_for_text("Show more (1,000 left)")

    search_directory(console, "1997")
    console.wait_for_text("Files (1 of 2,000)")
    console.click("1997.txt")
    wait_for_download(console, "1997.txt", b"file 1997")
    for typed, shown, saved, content in (
        ("lines", "two\\u{a}lines", "two*lines", b"line break"),
        ("cafe", "%41 café", "*café", b"percent"),
    ):
        search_directory(console, typed)
        console.click(shown)
        wait_for_download(console, saved, content)
    save_screenshot(console, "directory-search")


@pytest.mark.parametrize("width", [390, 1280])
def test_notification_swallows_no_click(console, pair, tmp_path, width):
    names = [f"{width}-part-{number:02}-of-a-model-with-a-long-name.bin" for number in range(30)]
    for name in names:
        (tmp_path / name).write_text(name)
    pair[0].import_file(tmp_path, f"parts-{width}")
    console.set_viewport(width, 720)
    console.click(f"parts-{width}")
    for name in names[:-4:-1]:
        console.click_with_mouse(name)
        wait_for_download(console, name, name.encode())
    save_screenshot(console, f"notifications-{width}")


def write_shards(directory):
    files = {f"shard-{number}.bin": make_content(str(number), 12) for number in range(6)}
    for name, content in files.items():
        (directory / name).write_bytes(content)
    return files


def test_spread_directory_is_missing_when_one_holder_is_killed(window, tmp_path):
    write_shards(tmp_path)
    with cluster(nodes=3, settings=GATEWAY) as (node, holder, _), open_console(window, node):
        node.import_file(tmp_path, "sets/spread", spread=True)
        node.import_bytes(b"data", "sets/readme")
        window.click("sets/")
        window.wait_for_text("1 spread over ")
        holder.kill()
        window.wait_for_text("Without a reachable copy: spread.")
        window.wait_until("document.querySelector('tbody').innerText.includes('missing')")
        window.click("spread")
        window.wait_until("document.querySelector('aside .error').innerText.includes('node-2')")
        save_screenshot(window, "spread-missing")
        window.click("Delete…")
        window.click("Delete")
        window.wait_for_text("Deleted sets/spread")


def test_spread_directory_can_be_read_pushed_and_deleted(window, tmp_path):
    files = write_shards(tmp_path)
    with cluster(nodes=3, settings=GATEWAY) as (node, writer, _), open_console(window, node):
        writer.import_file(tmp_path, "sets/spread", spread=True)
        writer.import_bytes(b"data", "sets/readme")
        window.click("sets/")
        window.wait_for_text("Whole. 72.0 MiB in 2 entries")
        window.click("spread")
        window.wait_for_text("spread directory")
        window.evaluate("document.querySelector('[data-do=list]')?.click()")
        window.click("shard-5.bin")
        wait_for_download(window, "shard-5.bin", files["shard-5.bin"])
        save_screenshot(window, "spread")

        window.click("Push…")
        window.check_box("all")
        window.click("Push")
        window.wait_for_text("3 machines have sets/spread")
        window.wait_for_text("Copies (3)")
        window.click("Delete…")
        window.click("Delete")
        window.wait_for_text("Deleted sets/spread")
        assert not writer.exists("sets/spread")
