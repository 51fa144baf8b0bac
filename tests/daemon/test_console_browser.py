"""Browser tests for the web console. `make console` runs them and updates `docs/images/`."""

import json
import random
import re
import sys
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from gossipcache.home.node_lock import parse_ready_line, read_running_node
from gossipcache.requests import PushRequest, TaskQuery
from gossipcache.testing import cluster
from tests.browser import Page
from tests.e2e.cluster import BackgroundCall, Node, create_cluster, wait_until
from tests.e2e.test_overview import create_conflict
from tests.e2e.test_patches import DOWNLOAD_RATE, make_training_step
from tests.e2e.test_upgrade import build_next_version
from tests.fakes.origin import FakeHub
from tests.forkserver import run_forked
from tests.gateway.conftest import READ_TOKEN, WRITE_TOKEN, GatewayClient, write_token_file

pytestmark = [pytest.mark.external, pytest.mark.browser]

IMAGES = Path(__file__).parents[2] / "docs" / "images"
WIDE, NARROW = (1200, 640), (390, 700)
LAPTOP = (1280, 600)
"""What a browser's toolbars leave of a screen of 1280 by 720 pixels."""
MAX_IMAGE_BYTES = 200_000
ZONES = {"gpu-01": "oslo", "gpu-02": "oslo", "gpu-03": "oslo", "build-1": "rome", "build-2": "rome"}


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Node]]:
    """Start five nodes in two zones with sample files. The first node runs a gateway."""
    directory = tmp_path_factory.mktemp("nodes")
    with create_cluster(directory) as cluster:
        found: dict[str, Node] = {}
        for name, zone in ZONES.items():
            node = found[name] = Node(directory, name, {})
            cluster.nodes.append(node)
            first = found["gpu-01"]
            gateway = ["--gateway", "127.0.0.1:0"] if node is first else []
            node.spawn(first.address or None, "--zone", zone, *gateway)
            node.await_ready()
        found["gpu-01"].expect_members(len(ZONES))
        content = random.Random(1).randbytes(2**20)
        for name, cid, tag, mib, copies in (
            ("gpu-01", "models/llama-8b", "v1", 40, 3),
            ("gpu-01", "models/llama-8b", "v2", 41, 3),
            ("gpu-02", "checkpoints/run-42/last", "", 30, 2),
            ("gpu-03", "checkpoints/run-42/last", "", 30, 2),
            ("build-1", "images/base.tar", "", 9, 1),
            ("build-2", "datasets/webtext.parquet", "2026-12", 18, 2),
        ):
            path = directory / "content"
            path.write_bytes(f"{name} {cid} {tag}".encode() + content * mib)
            found[name].import_file(path, cid, tag=tag, copies=copies, replace=True)
        tree = directory / "tree"
        (tree / "tokenizer").mkdir(parents=True)
        for file in ("config.json", "model.safetensors", "tokenizer/vocab.json"):
            (tree / file).write_bytes(content[:900] if file.endswith("json") else content * 5)
        for step in (100, 200, 300):
            (tree / "config.json").write_text(f'{{"step": {step}}}')
            found["gpu-02"].import_file(tree, f"runs/42/step-{step}", copies=2)
            found["gpu-02"].import_file(tree, "runs/best", copies=2, replace=True)
        yield found


@pytest.fixture
def page(nodes: dict[str, Node], window: Page) -> Iterator[Page]:
    """Open the console of the first node."""
    window.set_viewport(*WIDE)
    window.open("about:blank")
    window.open(f"{locate_console(nodes['gpu-01'])}ui/#/entries")
    window.wait_for_text("models/llama-8b")
    yield window
    assert not window.problems


def locate_console(node: Node) -> str:
    running = read_running_node(node.home)
    assert running is not None
    return f"http://{parse_ready_line(running.ready)['gateway']}/"


def save_doc_image(page: Page, name: str) -> None:
    """Save a screenshot for the documentation."""
    path = IMAGES / f"{name}.png"
    page.save_screenshot(path)
    assert path.stat().st_size < MAX_IMAGE_BYTES


def list_files(page: Page) -> None:
    """Show the files of the selected directory, which takes a click unless the node has a copy."""
    page.wait_until("document.querySelector('aside :is(.files, [data-do=list])') !== null")
    page.evaluate("document.querySelector('[data-do=list]')?.click()")
    page.wait_for_text("Files (3)")


def test_capture_documentation_screenshots(page: Page) -> None:
    save_doc_image(page, "entries")
    page.click("runs/")
    page.click("best")
    list_files(page)
    page.set_viewport(WIDE[0], 820, dark=True)
    save_doc_image(page, "entry")
    page.click("Machines")
    page.wait_for_text("Scheduler ring")
    page.set_viewport(*WIDE)
    save_doc_image(page, "members")
    page.click("Changes")
    page.wait_for_text("replaced")
    save_doc_image(page, "changes")


def read_tile(title: str) -> str:
    """Return a script that evaluates to the text of a tile or a card of the overview."""
    return f"document.querySelector('[data-key=\"{title}\"]').innerText"


def are_all_machines_visible(page: Page) -> bool:
    last_row = "document.querySelector('tbody tr:last-child').getBoundingClientRect()"
    table = "document.querySelector('.scroll').getBoundingClientRect()"
    return bool(page.evaluate(f"{last_row}.bottom <= Math.min(innerHeight, {table}.bottom)"))


def test_overview_has_four_tiles_when_healthy(page: Page) -> None:
    page.click("Overview")
    page.wait_for_text("Healthy")
    assert page.evaluate("document.querySelectorAll('.tiles section').length") == 4


def test_overview_shows_traffic_conflicts_and_failures(window: Page, tmp_path: Path) -> None:
    with create_cluster(tmp_path) as cluster:

        def start(name: str, *options: str) -> Node:
            seed = next((node.address for node in cluster.nodes if node.is_running), None)
            zone = ZONES.get(name, "oslo")
            node = Node(
                tmp_path,
                name,
                {"GOSSIPCACHE_STORE_QUOTA_BYTES": "400MiB", "GOSSIPCACHE_ZONE": zone},
            )
            cluster.nodes.append(node)
            node.spawn(seed, *options)
            node.await_ready()
            return node

        loser, *others = [start(name) for name in ("build-1", "build-2", "gpu-01")]
        loser.expect_members(3)
        create_conflict(cluster, loser, others, "runs/best")
        viewer = start("gpu-02", "--role", "peer", "--gateway", "127.0.0.1:0")
        peers = [viewer, *(start(f"gpu-0{number}", "--role", "peer") for number in range(3, 7))]
        viewer.expect_members(8)
        window.set_viewport(*LAPTOP)
        window.open(locate_console(viewer))
        window.wait_until(f"{read_tile('Machines online')}.includes('8\\n')")
        window.wait_for_text("runs/best")

        peers[-1].kill()

        # Stagger a few throttled downloads, so that the chart has something to show.
        path, exports = tmp_path / "content", []
        for number, (peer, mib) in enumerate(zip(peers, (60, 170, 110, 200), strict=False)):
            path.write_bytes(random.Random(number).randbytes(mib * 2**20))
            (loser, *others)[number % 3].import_file(path, f"shard-{number}", copies=1)
            peer.limit(download_rate="4MiB/s")
            exports.append(
                BackgroundCall(partial(peer.export, f"shard-{number}", tmp_path / f"{number}"))
            )
            time.sleep(12)
        window.wait_until(f"{read_tile('Health')}.includes('1 offline')")
        window.wait_until(f"/\\n[0-9.]+ MiB/.test({read_tile('Throughput')})")
        assert window.evaluate("document.querySelector('tbody tr').innerText").startswith("gpu-06")
        assert are_all_machines_visible(window)
        window.set_viewport(LAPTOP[0], 680)
        save_doc_image(window, "overview")
        window.set_viewport(*LAPTOP)
        for export in exports:
            export.result()

        for node in others:
            node.kill()
        window.wait_until(f"{read_tile('Health')}.includes('Degraded')")
        window.wait_for_text("gossipcache cluster forget")
        assert "epoch" in window.evaluate(read_tile("Schedulers"))
        assert are_all_machines_visible(window)
        window.open("about:blank")
    assert not window.problems


def test_console_marks_mixed_builds_as_status_does(window: Page, tmp_path: Path) -> None:
    with create_cluster(tmp_path) as cluster:
        old = Node(tmp_path, "old", {})
        new = Node(tmp_path, "new", {"PYTHONPATH": str(build_next_version(tmp_path / "next"))})
        new.use_fork_server = False
        cluster.nodes += [old, new]
        for node in cluster.nodes:
            node.spawn(old.address or None, "--gateway", "127.0.0.1:0")
            node.await_ready()
        old.expect_members(2)
        status = json.loads(old.run("status", "--json").stdout)
        builds = {member["name"]: member["build"] for member in status["members"]}
        (warning,) = (item for item in status["problems"] if builds["new"] in item["message"])

        window.set_viewport(*LAPTOP)
        window.open(locate_console(old))
        for view, text in (("Overview", "mixed builds"), ("Machines", "Scheduler ring")):
            window.click(view)
            window.wait_for_text(text)
            window.wait_for_text(warning["message"])
            window.wait_for_text(warning["hint"])
            assert builds["old"] in window.evaluate("document.querySelector('tbody').innerText")
            (mark,) = window.evaluate(
                "[...document.querySelectorAll('mark')].map(m => m.innerText)"
            )
            assert builds["new"] in mark
        window.open("about:blank")
    assert not window.problems


def test_overview_shows_what_mirrors_have_saved(window: Page) -> None:
    with FakeHub({"model.bin": bytes(3 * 2**20)}) as hub:
        settings = {"gateway.listen": "127.0.0.1:0", "gateway.hub_origin": hub.address}
        with cluster(nodes=2, settings=settings) as mirrors:
            one, two = map(GatewayClient, mirrors)
            for gateway in (one, two, two):
                assert gateway("GET", "/me/model/resolve/main/model.bin").status == 200
            window.set_viewport(*WIDE)
            window.open(f"http://{one.address}/")
            window.wait_for_text("of 3 downloads")
            assert "9.0 MiB and fetched 3.0 MiB" in window.evaluate(read_tile("Mirrors"))
            window.open("about:blank")


def test_files_and_sizes_agree_with_commands(window: Page) -> None:
    content = random.Random(1).randbytes(3 * 2**20)  # Zeros would take no space.
    with FakeHub({"model.bin": content}) as hub:
        settings = {"gateway.listen": "127.0.0.1:0", "gateway.hub_origin": hub.address}
        with cluster(nodes=1, settings=settings) as (node,):
            gateway = GatewayClient(node)
            assert gateway("GET", "/me/model/resolve/main/model.bin").status == 200
            node.import_bytes(content * 40, "weights")
            command = [sys.executable, "-P", "-m", "gossipcache", "--home", str(node.home)]
            window.open(f"http://{gateway.address}/")
            window.wait_for_text("MiB mirrored")

            def has_sizes_of_status() -> bool:
                status = run_forked([*command, "status"]).stdout
                sizes = re.findall(r"([\d.]+ MiB) +(used|imported|mirrored)", status)
                assert len(sizes) == 3
                text = window.evaluate("document.querySelector('main').innerText")
                return all(re.search(rf"{size}\s+{reason}", text) for size, reason in sizes)

            # The log keeps growing, so one of the two may be ahead for a moment.
            wait_until(has_sizes_of_status, "the console shows the sizes that status prints")

            window.click("Files")
            window.wait_for_text("1 file, 1 mirrored")
            _header, *rows = run_forked([*command, "ls"]).stdout.splitlines()
            assert len(rows) == 2
            for row in rows:
                window.wait_for_text(row.split()[0])
            window.open("about:blank")


def test_overview_shows_what_patches_have_saved(window: Page) -> None:
    settings = {"gateway.listen": "127.0.0.1:0", "transfer.download_rate": DOWNLOAD_RATE}
    with cluster(nodes=2, settings=settings) as (publisher, reader):
        for content in make_training_step():
            publisher.import_bytes(content, "model", replace=True)
            reader.get("model")
        window.set_viewport(*WIDE)
        window.open(f"http://{GatewayClient(publisher).address}/")
        window.wait_for_text("Rebuilt 20.0 MiB")
        assert " KiB of patches" in window.evaluate(read_tile("Patches"))
        window.open("about:blank")


def test_overview_stays_usable_when_members_are_many_and_hostile(page: Page) -> None:
    hostile = "<img src=x onerror=alert(1)>\u202e"
    page.evaluate(
        f"window.hostile = {json.dumps(hostile)};"
        """{
          const fetchFromNode = fetch;
          window.fetch = async (url, options) => {
            const response = await fetchFromNode(url, options);
            if (url !== "api/overview?") return response;
            const overview = await response.json();
            const [real] = overview.members;
            overview.members = Array.from({ length: 2000 }, (_, at) => ({
              ...real, id: `${at}`, name: `node-${at}`, is_scheduler: at < 5,
              usage: { ...real.usage, send_rates: Array(60).fill(at * 1000) },
            }));
            Object.assign(overview.members[1500], { failure: "timed out", usage: null });
            const attacker = overview.members[1600];
            Object.assign(attacker, { name: hostile, zone: hostile, failure: hostile });
            Object.assign(attacker, { release: hostile, build: hostile });
            Object.assign(attacker.usage, { conflicts: [[hostile, hostile]], quota_bytes: 0 });
            return Response.json(overview);
          };
        }"""
    )
    page.click("Overview")
    page.wait_for_text("1,998")
    page.wait_for_text("<img src=x onerror=alert(1)>\\u{202e}")
    assert page.evaluate("document.querySelectorAll('main img').length") == 0
    assert page.evaluate("document.querySelectorAll('tbody tr').length") == 100
    page.click("Sent")
    page.wait_until("document.querySelector('tbody tr').innerText.startsWith('node-1999')")
    page.press("/")
    page.type_text("not responding")
    page.wait_for_text("2 of 2,000 machines")
    page.set_viewport(*NARROW)
    assert page.evaluate("document.documentElement.scrollWidth") <= NARROW[0]


def test_files_tell_directories_from_files(page: Page) -> None:
    page.wait_for_text("images/base.tar\n\tfile")
    page.click("runs/")
    page.wait_for_text("best\n\tdirectory")


def test_names_are_escaped(page: Page, nodes: dict[str, Node], tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"data")
    for cid in ("<img src=x onerror=alert(1)>", "\u202egnp.exe"):
        nodes["build-2"].import_file(tmp_path / "file", cid)
    page.wait_for_text("<img src=x onerror=alert(1)>")
    page.wait_for_text("\\u{202e}gnp.exe")
    assert page.evaluate("document.querySelectorAll('main img').length") == 0


def test_import_replace_push_download_and_delete(
    page: Page, nodes: dict[str, Node], tmp_path: Path
) -> None:
    path = tmp_path / "mine.bin"
    path.write_bytes(b"first")
    page.click("Import…")
    page.choose_file(path)
    page.fill("name", "dir/mine")
    page.click("Import")
    page.wait_for_text("Imported dir/mine: 5 B, 2 copies")

    path.write_bytes(b"second")
    page.click("dir/mine")
    page.click("Replace…")
    page.choose_file(path)
    page.click("Replace")
    page.wait_for_text("Replaced dir/mine")

    page.click("Push…")
    page.check_box("all")
    page.click("Push")
    page.wait_for_text("5 machines have dir/mine")
    assert nodes["build-2"].stat("dir/mine", local=True)["size"] == 6

    page.click("Download")
    saved = page.directory / "mine"
    wait_until(lambda: saved.exists() and saved.read_bytes() == b"second", "the file is saved")

    page.click("Pin")
    page.click("Unpin")
    page.click("Delete…")
    page.click("Delete")
    page.wait_for_text("Deleted dir/mine")
    page.wait_until(
        "![...document.querySelectorAll('tbody a')].some(a => a.innerText === 'dir/mine')"
    )


def test_prefix_can_be_browsed_and_file_downloaded(page: Page) -> None:
    page.click("runs/")
    page.click("42/")
    page.click("step-200")
    list_files(page)
    page.click("config.json")
    saved = page.directory / "config.json"
    wait_until(lambda: saved.exists() and saved.read_text() == '{"step": 200}', "the file is saved")
    page.click("×")
    page.wait_for_text("3 directories")
    page.click("All files")
    page.wait_for_text("models/llama-8b")


def test_previous_version_can_be_restored(page: Page, nodes: dict[str, Node]) -> None:
    page.click("runs/")
    page.click("best")
    page.click("Roll back…")
    page.click("Roll back")
    page.wait_for_text("Rolled back runs/best")
    node = nodes["build-2"]
    assert node.stat("runs/best")["digest"] == node.stat("runs/42/step-200")["digest"]


def test_import_error_is_shown_in_dialog(page: Page, tmp_path: Path) -> None:
    path = tmp_path / "other"
    path.write_bytes(b"other")
    page.click("Import…")
    page.choose_file(path)
    page.fill("name", "images/base.tar")
    page.click("Import")
    page.wait_until("document.querySelector('dialog .error').innerText.includes('images/base.tar')")
    page.click("Cancel")


def test_transfers_and_changes_include_other_nodes(page: Page, nodes: dict[str, Node]) -> None:
    holders = {one["name"] for one in nodes["gpu-03"].stat("checkpoints/run-42/last")["holders"]}
    fetching = next(name for name in nodes if name not in holders)
    for name in holders:
        nodes[name].limit(upload_rate="2MiB/s")
    push = PushRequest(TaskQuery("checkpoints/run-42/last"), (fetching,), no_wait=True)
    nodes["gpu-03"].client.send(push)
    page.click("Transfers")
    page.wait_for_text("% of 30.0 MiB")
    page.click("Changes")
    page.wait_for_text("replaced")


def test_token_determines_available_actions(window: Page, tmp_path: Path) -> None:
    write_token_file(tmp_path / "tokens")
    tokens = {"gateway.listen": "127.0.0.1:0", "gateway.tokens": str(tmp_path / "tokens")}
    with cluster(nodes=1, settings=tokens) as (node,):
        window.open(f"http://{GatewayClient(node).address}/ui/")
        for token, may_write in ((READ_TOKEN, False), (WRITE_TOKEN, True)):
            window.wait_for_text("Sign in")
            window.fill("token", "wrong")
            window.click("Sign in")
            window.wait_for_text("Invalid token")
            window.fill("token", token)
            window.click("Sign in")
            window.click("Files")
            window.wait_for_text("No files yet")
            assert (
                window.evaluate("document.querySelector('.write').checkVisibility()") == may_write
            )
            window.click("Sign out")
        window.wait_for_text("Sign in")
        assert window.evaluate("sessionStorage.length + localStorage.length") == 0


def test_narrow_screen_shows_either_list_or_details(page: Page) -> None:
    page.set_viewport(*NARROW)
    page.click("images/base.tar")
    page.wait_for_text("Copies (1)")
    assert not page.evaluate("document.querySelector('.list').checkVisibility()")
    assert page.evaluate("document.documentElement.scrollWidth") <= NARROW[0]
    page.click("×")
    page.wait_until("document.querySelector('.list').checkVisibility()")


def wait_for_refusal(page: Page) -> None:
    page.wait_until("document.querySelector('dialog .error').innerText")


@pytest.mark.parametrize("is_import", [False, True])
def test_replace_keeps_ttl_and_says_so(
    page: Page, nodes: dict[str, Node], tmp_path: Path, is_import: bool
) -> None:
    path, name = tmp_path / "file", f"expiring-{is_import}"
    path.write_bytes(b"first")
    nodes["gpu-01"].import_file(path, name, ttl_s=7200)
    path.write_bytes(b"second")
    if is_import:
        page.click("Import…")
        page.fill("name", name)
        page.check_box("true")
    else:
        page.click(name)
        page.click("Replace…")
        page.wait_for_text("It keeps its TTL, and expires 2 h after")
    page.choose_file(path)
    page.click("Import" if is_import else "Replace")
    page.wait_for_text(f"Replaced {name}")
    page.wait_for_text("It keeps its TTL")
    found = nodes["gpu-01"].stat(name)
    assert (found["size"], found["expires_at"]) == (6, found["created_at"] + 7200)


def test_file_cannot_replace_directory(page: Page, nodes: dict[str, Node], tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"data")
    page.click("runs/")
    page.click("best")
    page.wait_for_text("Delete…")
    assert page.evaluate("document.querySelector('[data-do=replace]')") is None
    page.click("Import…")
    page.choose_file(tmp_path / "file")
    page.fill("name", "runs/best")
    page.check_box("true")
    page.click("Import")
    wait_for_refusal(page)
    assert nodes["gpu-01"].stat("runs/best")["kind"] == "tree"
    page.click("Cancel")


@pytest.mark.parametrize(
    ("action", "is_same_content"), [("Delete", False), ("Delete", True), ("Roll back", False)]
)
def test_action_is_refused_when_unavailable_file_was_replaced(
    window: Page, action: str, is_same_content: bool
) -> None:
    old = random.Random(1).randbytes(2**20)
    new = old if is_same_content else b"new"
    with cluster(nodes=3, settings={"gateway.listen": "127.0.0.1:0"}) as (viewer, holder, writer):
        writer.import_bytes(b"first", "report")
        holder.import_bytes(old, "report", replace=True)
        holder.kill()
        window.set_viewport(*WIDE)
        window.open(f"http://{GatewayClient(viewer).address}/ui/#/entries")
        window.click("report")
        window.wait_for_text("'report' is unavailable")
        window.click(f"{action}…")
        writer.import_bytes(new, "report", replace=True)
        window.click(action)
        wait_for_refusal(window)
        assert viewer.read("report") == new
        assert "unavailable" not in window.evaluate("document.querySelector('dialog').innerText")
        window.open("about:blank")


def test_unavailable_task_can_be_deleted(page: Page, nodes: dict[str, Node]) -> None:
    nodes["build-1"].kill()
    page.click("images/base.tar")
    page.wait_for_text("'images/base.tar' is unavailable")
    page.click("Delete…")
    page.click("Delete")
    page.wait_for_text("Deleted images/base.tar")
