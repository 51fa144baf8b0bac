"""Promise 3: every read ends if the only holder is lost, and names that machine.

The table is the product of the readers, `Kind`, `Past` and two ways to lose the holder. It runs
with the default timeouts, because a shorter one would hide any other that expires first.
"""

import os
import shutil
import signal
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from itertools import product
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import pytest

from gossipcache.client.commands.export import outline_source
from gossipcache.client.commands.export.plan import Route
from gossipcache.client.commands.export.ranges import measure_free_bytes
from gossipcache.home.directory import Home
from gossipcache.home.node_lock import read_running_node
from gossipcache.requests import DeleteRequest, ResolveRequest, StatusRequest, TaskQuery
from gossipcache.system.resource_limits import raise_open_file_limit
from gossipcache.testing import LocalNode, cluster
from tests.control import call_api
from tests.e2e.cluster import THROTTLED_RATE, BackgroundCall, wait_until
from tests.promises.read_cases import LEAF_BYTES, NEW, OLD, Case, Kind, Past, read_files
from tests.promises.readers import (
    PROBING_READERS,
    RESUMING_READERS,
    TIMED_READERS,
    WAITING_READERS,
    Reader,
    exporter,
)
from tests.promises.routes import RouteLog
from tests.promises.table import Cells, check_cells

pytestmark = pytest.mark.slow

SETTINGS = {"gateway.listen": "127.0.0.1:0", "transfer.leaf_size_bytes": LEAF_BYTES}
HOLDER_NAME = "node-1"
CONCURRENT_PREPARATIONS = 8

each_loss = pytest.mark.parametrize(
    "signum", [signal.SIGKILL, signal.SIGSTOP], ids=["dead", "frozen"]
)


class Cell(NamedTuple):
    row: Reader
    case: Case


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[Path]:
    """Yield a directory that is removed at once, because the table fills it with about 1 GB."""
    yield tmp_path
    shutil.rmtree(tmp_path)


def create_cells(
    rows: dict[str, Reader], holder: LocalNode, reader: LocalNode, directory: Path
) -> dict[str, Cell]:
    cells: dict[str, Cell] = {}
    for (title, row), kind, past in product(rows.items(), Kind, Past):
        if not row.meets(kind, past):
            continue
        label = f"{directory.name}-{len(cells):03}"
        case = Case(holder, reader, directory / label, kind, past, row.size_bytes, f"team/{label}")
        if row.choose_name is not None:
            case.name, case.tag = row.choose_name(case)
        case.output.parent.mkdir(parents=True)
        cells[f"{title}, {kind.value}, {past.value}"] = Cell(row, case)
    return cells


def count_copies(case: Case) -> int:
    return sum(holder.complete for holder in case.holder.stat(case.name, case.tag).holders)


def import_old_version(cell: Cell) -> None:
    case = cell.case
    case.write_version(OLD, case.directory / "old")
    case.holder.import_file(case.directory / "old", case.old_name)


def download_old_version(cell: Cell) -> None:
    row, case = cell
    case.holder.copy(case.old_name, case.name, to_tag=case.tag)
    case.reader.export(case.name, os.devnull, case.tag)
    if row.write_old_output is not None:
        row.write_old_output(case)
        assert case.output.exists()


def drop_old_version(cell: Cell) -> None:
    """Leave only the output. `Cache.delete` would remove a checkout too."""
    case = cell.case
    case.reader.client.send(DeleteRequest(TaskQuery(case.name, case.tag), local=True))
    assert not case.reader.list(case.name, local=True)


def publish_patch(cell: Cell) -> None:
    wait_until(lambda: count_copies(cell.case) == 2, "the holder knows who can use a patch")
    publish_new_version(cell)


def publish_new_version(cell: Cell) -> None:
    cell.case.publish(cell.case.holder, NEW)
    shutil.rmtree(cell.case.directory / "source", ignore_errors=True)


def begin_read(cell: Cell) -> None:
    if cell.row.begin is not None:
        cell.row.begin(cell.case)


def run_step(step: Callable[[Cell], None], cells: Iterable[Cell]) -> None:
    with ThreadPoolExecutor(CONCURRENT_PREPARATIONS) as pool:
        list(pool.map(step, cells))


def get_metric(node: LocalNode, name: str) -> int:
    return node.client.send(StatusRequest()).metrics[name]


def prepare(cells: list[Cell], holder: LocalNode, reader: LocalNode) -> None:
    """Give the reader its past, and only the holder the new version."""
    with_past = [cell for cell in cells if cell.case.past is not Past.NOTHING]
    run_step(import_old_version, {cell.case.old_name: cell for cell in with_past}.values())
    run_step(download_old_version, with_past)
    run_step(drop_old_version, (cell for cell in cells if cell.case.past is Past.OUTPUT))
    patched = [cell for cell in cells if cell.case.past is Past.PATCH_BASE]
    # A patch is created only if it saves time. On a slow link it does, however busy the CPU is.
    call_api(reader.client, "PUT", "/v1/limits", body={"download_rate": THROTTLED_RATE})
    run_step(publish_patch, patched)
    call_api(reader.client, "PUT", "/v1/limits", body={"download_rate": "none"})
    assert get_metric(holder, "patches_created") == len(patched)
    run_step(publish_new_version, (cell for cell in cells if cell.case.past is not Past.PATCH_BASE))
    run_step(begin_read, cells)


def check_past(case: Case) -> None:
    """Check what the reader has by reading, which spoils the case for the table."""
    has_patch = case.past is Past.PATCH_BASE
    origin = case.reader.client.send(ResolveRequest(TaskQuery(case.name))).origin
    assert origin == ("patch" if has_patch else "download")
    old = ResolveRequest(TaskQuery(case.name, version="previous"))
    if case.past is not Past.NOTHING:
        assert (case.reader.client.send(old).origin == "cache") == (case.past is not Past.OUTPUT)
    before_bytes = get_metric(case.reader, "patch_bytes_received")
    case.reader.export(case.name, case.output, overwrite=True)
    assert (get_metric(case.reader, "patch_bytes_received") > before_bytes) == has_patch
    assert read_files(case.output) == case.make_content(NEW)


def has_dead_member(node: LocalNode) -> bool:
    return any(member.state == "dead" for member in node.members())


def check_read(row: Reader, case: Case, declared_dead: Future[None]) -> None:
    if case.past in (Past.UNRELATED, Past.PATCH_BASE):
        # A cached name waits only briefly for a quorum. Until the holder is declared dead, the read
        # may therefore get the old version with a warning (promise 6), and never need the holder.
        declared_dead.result()
    old_files = read_files(case.output)
    told = BackgroundCall(lambda: {"text": row.read(case)}).result(row.limit_s)["text"]
    if row.names_holder:
        assert HOLDER_NAME in told
    if row.keeps_output:
        assert read_files(case.output) == old_files
        assert list(case.output.parent.iterdir()) == ([case.output] if old_files else [])


def fill_disks(cells: Iterable[Cell]) -> AbstractContextManager[object]:
    """Let some exports see a full disk. To mount a real one, we would need root."""
    full = {case.directory for row, case in cells if row.is_disk_full}

    def measure(path: Path) -> int:
        return 0 if full.intersection(path.parents) else measure_free_bytes(path)

    return mock.patch.object(outline_source, "measure_free_bytes", measure)


@contextmanager
def lose_holder(rows: dict[str, Reader], signum: int, directory: Path) -> Iterator[Cells]:
    """Prepare the cells of `rows` on two nodes, send `signum` to the holder, and yield them."""
    raise_open_file_limit()  # Each of the waiting exports has several descriptors.
    with cluster(nodes=2, settings=SETTINGS) as (holder, reader):
        cells = create_cells(rows, holder, reader, directory / "cell")
        # A look at a cell would tell the reader about the new version, so we look at its twin.
        twins = create_cells({"twin": exporter()}, holder, reader, directory / "twin")
        prepare([*cells.values(), *twins.values()], holder, reader)
        for twin in twins.values():
            check_past(twin.case)
        running = read_running_node(Home(holder.home))
        assert running is not None
        with fill_disks(cells.values()), ThreadPoolExecutor(1) as pool:
            os.kill(running.pid, signum)
            dead = pool.submit(wait_until, partial(has_dead_member, reader), "the holder is dead")
            yield {title: partial(check_read, *cell, dead) for title, cell in cells.items()}


@each_loss
def test_waiting_read_ends_and_names_lost_holder(
    signum: int, directory: Path, subtests: pytest.Subtests
) -> None:
    with lose_holder(WAITING_READERS, signum, directory) as cells:
        check_cells(subtests, cells)


@each_loss
def test_resuming_read_ends_and_names_lost_holder(
    signum: int, directory: Path, subtests: pytest.Subtests
) -> None:
    routes = RouteLog(directory / "routes")
    with lose_holder(RESUMING_READERS, signum, directory) as cells, routes.record():
        check_cells(subtests, cells)
    assert routes.read_routes() == set(Route)


@each_loss
def test_timed_read_ends_and_names_lost_holder(
    signum: int, directory: Path, subtests: pytest.Subtests
) -> None:
    with lose_holder(TIMED_READERS, signum, directory) as cells:
        check_cells(subtests, cells)


@each_loss
def test_probing_read_ends_and_names_lost_holder(
    signum: int, directory: Path, subtests: pytest.Subtests
) -> None:
    with lose_holder(PROBING_READERS, signum, directory) as cells:
        check_cells(subtests, cells)
