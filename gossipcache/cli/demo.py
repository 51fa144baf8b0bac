"""gossipcache demo: three real nodes on this machine, and the death of the importing one."""

from __future__ import annotations

import filecmp
import itertools
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from gossipcache.cli.options import (
    SIZE,
    GlobalOptions,
    format_examples,
    global_options,
    pass_options,
)
from gossipcache.errors import IntegrityError
from gossipcache.model.ids import NodeId, derive_task_id
from gossipcache.model.units import format_size

if TYPE_CHECKING:
    from gossipcache.model.results import Progress
    from gossipcache.testing import LocalNode

WRITE_BYTES = 1024 * 1024
CID = "demo"


@click.command("demo", epilog=format_examples("demo"))
@click.option("--size", type=SIZE, default="64MiB", help="Of the file that is passed on.")
@global_options
@pass_options
def demo_command(options: GlobalOptions, size: int) -> None:
    """Watch a file survive the death of its node. Three nodes run on this machine: one imports with
    two copies and is killed, another one exports."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # The help of all commands is quicker without these.
    from msgspec.structs import asdict

    from gossipcache.testing import cluster

    with (
        options.create_progress_bar("demo") as bar,
        cluster(nodes=3) as nodes,
    ):
        result = _run(nodes, size, options.notify, lambda event: bar(asdict(event)))
    line = f"done: {format_size(size)} survived the death of the node that imported them"
    options.print_result(result, lambda: [line])


def _run(
    nodes: list[LocalNode],
    size: int,
    say: Callable[[str], None],
    progress: Callable[[Progress], None],
) -> dict[str, Any]:
    """Imports `size` random bytes with two copies, kills the importing node with SIGKILL, exports
    the bytes on a node that has no copy, and compares. Raises `IntegrityError` if they differ."""
    importer, _, exporter = nodes
    folder = importer.home.parent
    say(f"three nodes on 127.0.0.1, each with a home of its own in {folder}")
    names: dict[str, str] = {}
    for name, node in zip("abc", nodes, strict=True):
        status = node.client.call("GET", "/v1/status")
        names[status["id"]] = name
        seen = f"sees all {status['members_alive']} alive"
        say(f"node {name} {status['id'][:12]} at {status['listen']}: {seen}")

    source, target = folder / "testfile", folder / "testfile.export"
    _write_random(source, size)
    tag = _tag_for(importer, *names)
    say(f"a file of {format_size(size)} random bytes: cid {CID!r}, tag {tag!r}")

    imported = importer.import_file(source, CID, tag, copies=2, progress=progress)
    say(f"imported on a in {imported.seconds:.2f} s: {imported.digest}")
    say("b has the second copy; c has nothing")

    importer.kill()
    say("killed a with SIGKILL: it had imported the file and owned its record")

    exported = exporter.export(CID, target, tag, progress=progress)
    say(f"exported on c in {exported.seconds:.2f} s")
    for node_id, size_bytes in sorted(exported.bytes_by_source.items()):
        source_name = names.get(node_id, node_id)
        say(f"{format_size(size_bytes)} came from {source_name}, each piece verified")
    if not filecmp.cmp(source, target, shallow=False):
        raise IntegrityError("the exported bytes are not the imported ones", "report this")
    say("compared: the bytes are identical")
    return {
        "size": size,
        "identical": True,
        "importer_killed": imported.publisher,
        "import_seconds": imported.seconds,
        "export_seconds": exported.seconds,
        "bytes_by_source": exported.bytes_by_source,
    }


def _tag_for(node: LocalNode, importer: str, replica: str, exporter: str) -> str:
    """A tag whose record `importer` owns, and whose second copy goes to `replica`. These are the
    ids of the nodes.

    So one death takes the importing node and the owner, and the export has to fetch everything.
    """
    from gossipcache.node.content.replication import next_places

    others = {NodeId(bytes.fromhex(node_id)): "" for node_id in (replica, exporter)}
    for number in itertools.count(1):
        tag = f"try-{number}"
        ring = node.client.call("GET", "/v1/ring", query={"cid": CID, "tag": tag})
        place = next(next_places(derive_task_id(CID, tag), others, [""]))
        if ring["owner"] == importer and place.hex() == replica:
            return tag
    raise AssertionError("unreachable")


def _write_random(path: Path, size: int) -> None:
    with path.open("wb") as file:
        while size > 0:
            size -= file.write(os.urandom(min(size, WRITE_BYTES)))
