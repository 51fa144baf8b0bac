"""The ways to read, as the rows of `test_reads_end.py`. A new way needs one more `Reader`."""

import http.client
import os
import subprocess
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

from gossipcache import AsyncCache
from gossipcache.client.fsspec.filesystem import CacheFileSystem
from gossipcache.client.transport.warnings import warning_handler
from gossipcache.errors import EntryNotFound, GossipcacheError, NodeUnreachable, NoSpace, TimedOut
from gossipcache.model.timeouts import LOOKUP_TIMEOUT_S
from gossipcache.protocol.messages.transfer import MAX_INLINE_CONTENT_BYTES
from tests.batches import raise_first_error
from tests.e2e.cluster import wait_until
from tests.forkserver import ForkedProcess, run_forked
from tests.gateway.conftest import GatewayClient
from tests.promises.read_cases import (
    LARGE_BYTES,
    LARGE_FILE,
    LATER,
    NEW,
    READ_LIMIT_S,
    SMALL_FILE,
    Case,
    Kind,
    Past,
    read_files,
)

Step = Callable[[Case], object]
Read = Callable[[Case], str]


@dataclass(frozen=True)
class Reader:
    """A way to read.

    Attributes:
        read: Reads while the holder is lost, checks how that ends, and returns what the user is
            told. It must raise if it gets content that it cannot have.
        write_old_output: Leaves what this read would have left of the old version. Without it,
            the read has no output, and so never meets `Past.OUTPUT`.
        begin: Fetches a part of the new version, before the holder is lost. It never meets
            `Past.PATCH_BASE`, where it would fetch the patch and leave nothing to wait for.
        choose_name: Returns the name and the tag, if the interface dictates them.
        names_holder: False only if the holder is not the cause, or if nothing can be told any more.
        limit_s: How long `read` may take.
    """

    read: Read
    write_old_output: Step | None = None
    begin: Step | None = None
    kinds: Collection[Kind] = tuple(Kind)
    pasts: Collection[Past] = tuple(Past)
    size_bytes: int = LARGE_BYTES
    choose_name: Callable[[Case], tuple[str, str]] | None = None
    is_disk_full: bool = False
    names_holder: bool = True
    keeps_output: bool = True
    limit_s: float = READ_LIMIT_S

    def meets(self, kind: Kind, past: Past) -> bool:
        if past is Past.OUTPUT and self.write_old_output is None:
            return False
        if past is Past.PATCH_BASE and self.begin is not None:
            return False
        return kind in self.kinds and past in self.pasts


def raises(call: Step, codes: Collection[str] = (NodeUnreachable.code,)) -> Read:
    """Return a read that makes a call of the library, and expects an error with one of `codes`."""

    def read(case: Case) -> str:
        with pytest.raises(GossipcacheError) as caught:
            call(case)
        assert caught.value.code in codes, caught.value
        return caught.value.message

    return read


# Exports


def export(inner_path: str = "", **options: Any) -> Step:
    return lambda case: case.reader.export(case.name + inner_path, case.output, **options)


def exporter(inner_path: str = "", **options: Any) -> Reader:
    """Return the row of an export. Only a directory has inner paths, or files to select."""
    is_part = inner_path or options.keys() & {"include", "exclude"}
    return Reader(
        raises(export(inner_path, **options)),
        export(inner_path),
        kinds=[Kind.DIRECTORY] if is_part else tuple(Kind),
    )


def export_to_stream(case: Case, inner_path: str = "", **options: Any) -> None:
    case.reader.export(case.name + inner_path, os.devnull, **options)


def export_in_batch(case: Case) -> None:
    raise_first_error(case.reader.export_files, [(case.name, case.output)], overwrite=True)


def export_by_command(case: Case) -> str:
    command = [*case.command, "export", case.name, str(case.output), "--overwrite"]
    result = run_forked(command, timeout_s=READ_LIMIT_S)
    assert result.returncode == NodeUnreachable.exit_code, result.stderr
    return result.stderr[result.stderr.index("error:") :]


# The library


def get(case: Case) -> None:
    """Leave a link to the checkout as the output, through which the table sees any change."""
    checkout = case.reader.get(case.name)
    case.output.unlink(missing_ok=True)
    case.output.symlink_to(checkout)


def read_opened(case: Case, **options: Any) -> None:
    with case.reader.open(case.name, **options) as file:
        file.read()


def read_first_byte(case: Case) -> None:
    case.reader.read(case.large_file_name, count=1)


def read_asynchronously(case: Case) -> None:
    trio.run(AsyncCache(case.reader.home, start=False).read, case.name)


def open_fsspec(case: Case) -> CacheFileSystem:
    return CacheFileSystem(str(case.reader.home), start=False, skip_instance_cache=True)


def read_with_fsspec(case: Case) -> None:
    with open_fsspec(case).open(case.large_file_name) as file:
        file.read()


# Reads that go on without the holder


def get_or_create(case: Case) -> str:
    warnings: list[str] = []
    warning_handler.set(warnings.append)  # Each thread has a context of its own.
    checkout = case.reader.get_or_create(case.name, partial(case.write_version, LATER))
    assert read_files(checkout) == case.make_content(LATER)
    return warnings[-1]


def run_once(case: Case) -> str:
    created = case.directory / "created"
    case.write_version(LATER, created)
    command = [*case.command, "once", "-i", case.name, "-O", str(case.output), "--overwrite"]
    result = run_forked([*command, "--", "cp", "-r", str(created), "{}"], timeout_s=READ_LIMIT_S)
    assert result.returncode == 0, result.stderr
    assert read_files(case.output) == case.make_content(LATER)
    return find_warning(result.stderr, case)


def follow(case: Case) -> str:
    """Check that `follow` warns and keeps the old output, and then takes a later version."""
    log, seen = case.directory / "log", case.directory / "seen"
    seen.touch()
    old_files = read_files(case.output)
    command = [*case.command, "follow", case.name, str(case.output)]
    command += ["--exec", f'echo "$DIGEST" >> "{seen}"']
    with log.open("wb") as file:
        process = ForkedProcess(
            command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, env=os.environ
        )
    try:
        wait_until(lambda: bool(find_warning(log.read_text(), case)), "it warns", READ_LIMIT_S)
        assert read_files(case.output) == old_files
        case.publish(case.reader, LATER)  # In a cluster of two, no other machine is alive.
        wait_until(lambda: seen.read_text().endswith("\n"), "it takes a version", READ_LIMIT_S)
    finally:
        process.kill()
        process.wait()
    assert seen.read_text().split() == [case.digest], log.read_text()
    assert read_files(case.output) == case.make_content(LATER)
    return find_warning(log.read_text(), case)


def find_warning(text: str, case: Case) -> str:
    """Return the warning about the name, if any. That about the quorum names the holder too."""
    warnings = (line for line in text.splitlines() if line.startswith("warning:"))
    return next((line for line in warnings if case.name in line), "")


# Gateways


def request(
    path: str, method: str = "GET", headers: Mapping[str, str] | None = None, status: int = 503
) -> Read:
    """Return a read that sends a request to the gateway. `path` may refer to `{case}`."""

    def read(case: Case) -> str:
        gateway = GatewayClient(case.reader, timeout_s=READ_LIMIT_S)
        response = gateway(method, path.format(case=case), headers=headers)
        assert response.status == status, response.body[:500]
        return response.body.decode()

    return read


def get_after_first_piece(case: Case) -> str:
    """Check that the body is broken off. HTTP has no way to send an error after the headers."""
    try:
        # A busy node may find that the holder is lost before it has sent the piece that it has.
        return request("/cache/{case.large_file_name}")(case)
    except http.client.IncompleteRead as error:
        received = error.partial
    content = case.make_content(NEW)["." if case.kind is Kind.FILE else LARGE_FILE]
    assert content.startswith(received)
    return ""


FILE, DIRECTORY = [Kind.FILE], [Kind.DIRECTORY]
RANGE = {"range": f"bytes={LARGE_BYTES // 2}-"}
TIMEOUT_CODES = [TimedOut.code, NodeUnreachable.code]
"""The timeout expires first, unless a busy machine starts the read long after the loss."""
DRY_RUN = export(overwrite=True, dry_run=True)

WAITING_READERS = {
    "export": exporter(),
    "export --overwrite": exporter(overwrite=True),
    "export --delete": exporter(delete=True),
    "export --delete --force": exporter(delete=True, force=True),
    "export --remove-first": exporter(remove_first=True),
    "export --link": exporter(overwrite=True, link=True),
    "export --sync": exporter(overwrite=True, sync=True),
    "export --checksum": exporter(overwrite=True, checksum=True),
    "export --dry-run": exporter(overwrite=True, dry_run=True),
    "export --verbose": exporter(overwrite=True, verbose=True),
    "export --include": exporter(overwrite=True, include=[SMALL_FILE]),
    "export --exclude": exporter(overwrite=True, exclude=[SMALL_FILE]),
    "export of an inner file": exporter(f"/{LARGE_FILE}", overwrite=True),
    "export of an inner directory": exporter(f"/{Path(LARGE_FILE).parent}", overwrite=True),
    "export --digest": Reader(
        raises(lambda case: export(overwrite=True, digest=case.digest)(case)), export()
    ),
    # It asks no other machine, and promise 6 lets it return an old version from the cache.
    "export --local": Reader(
        raises(export(overwrite=True, local=True), [EntryNotFound.code]),
        export(),
        pasts=[Past.NOTHING, Past.OUTPUT],
        names_holder=False,
    ),
    # Such a file travels inside a message, and is too small for a patch.
    "export of a small file": Reader(
        raises(export(overwrite=True)),
        export(),
        kinds=FILE,
        pasts=[Past.NOTHING, Past.UNRELATED, Past.OUTPUT],
        size_bytes=MAX_INLINE_CONTENT_BYTES,
    ),
    "export by the command": Reader(export_by_command, export()),
    "export_files": Reader(raises(export_in_batch), export()),
    "stream": Reader(raises(export_to_stream)),
    "stream of a selection": Reader(
        raises(partial(export_to_stream, include=[SMALL_FILE])), kinds=DIRECTORY
    ),
    "stream of an inner file": Reader(
        raises(partial(export_to_stream, inner_path=f"/{LARGE_FILE}")), kinds=DIRECTORY
    ),
    "get": Reader(raises(get), get),
    "get of an inner file": Reader(
        raises(lambda case: case.reader.get(case.large_file_name)), kinds=DIRECTORY
    ),
    "open": Reader(raises(read_opened)),
    "open(whole=False)": Reader(raises(partial(read_opened, whole=False))),
    "open(path)": Reader(raises(partial(read_opened, path=LARGE_FILE)), kinds=DIRECTORY),
    "read": Reader(raises(lambda case: case.reader.read(case.name))),
    "read_many": Reader(
        raises(lambda case: raise_first_error(case.reader.read_many, [case.large_file_name]))
    ),
    "read of a range": Reader(raises(read_first_byte)),
    "AsyncCache.read": Reader(raises(read_asynchronously)),
    # The record alone says that a single file has no listing.
    "files": Reader(raises(lambda case: case.reader.files(case.name)), kinds=DIRECTORY),
    "pin": Reader(raises(lambda case: case.reader.pin(case.name))),
    # It waits twice: for the holder, and for the export that was under way at the later import.
    "follow": Reader(follow, export(), keeps_output=False, limit_s=2 * READ_LIMIT_S),
    # A model is a directory.
    "Hugging Face": Reader(request(f"/{{case.name}}/resolve/main/{LARGE_FILE}"), kinds=DIRECTORY),
    "Hugging Face listing": Reader(request("/api/models/{case.name}/tree/main"), kinds=DIRECTORY),
}
"""These wait for the holder to return."""

RESUMING_READERS = {
    # It comes first, to start before the node is busy.
    "HTTP that has begun": Reader(get_after_first_piece, begin=read_first_byte, names_holder=False),
    "stream that has begun": Reader(raises(export_to_stream), begin=read_first_byte),
    "open that has begun": Reader(raises(read_opened), begin=read_first_byte),
    # The other routes come after a comparison, whose outline the dry run leaves in the cache.
    "export after a dry run": Reader(raises(export(overwrite=True)), export(), DRY_RUN),
    "export --include after a dry run": Reader(
        raises(export(overwrite=True, include=[SMALL_FILE])), export(), DRY_RUN, DIRECTORY
    ),
    "export to a full disk": Reader(
        raises(export(overwrite=True)), export(), DRY_RUN, is_disk_full=True
    ),
    "export --include to a full disk": Reader(
        raises(export(overwrite=True, include=[SMALL_FILE]), [NoSpace.code]),
        export(),
        DRY_RUN,
        DIRECTORY,
        is_disk_full=True,
        names_holder=False,
    ),
}
"""These wait too, but first open what they have stored. They need a node of their own: behind
hundreds of other reads, that can take longer than `READ_LIMIT_S` allows for."""

TIMED_READERS = {
    "export --timeout": Reader(
        raises(export(overwrite=True, timeout_s=LOOKUP_TIMEOUT_S), TIMEOUT_CODES), export()
    ),
    "read with a timeout": Reader(
        raises(lambda case: case.reader.read(case.name, timeout_s=LOOKUP_TIMEOUT_S), TIMEOUT_CODES)
    ),
}
"""These wait until their timeout. They need a node of their own: behind hundreds of other reads,
their time can run out before their download starts, and then the holder is not the cause."""

PROBING_READERS = {
    "once": Reader(run_once, export(), keeps_output=False),
    "get_or_create": Reader(get_or_create, get),
    "fsspec cat": Reader(raises(lambda case: open_fsspec(case).cat_file(case.large_file_name))),
    "fsspec open": Reader(raises(read_with_fsspec)),
    "fsspec get": Reader(
        raises(lambda case: open_fsspec(case).get(case.name, str(case.output), recursive=True)),
        export(),
    ),
    "fsspec ls": Reader(raises(lambda case: open_fsspec(case).ls(case.name)), kinds=DIRECTORY),
    "HTTP": Reader(request("/cache/{case.large_file_name}")),
    "HTTP range": Reader(request("/cache/{case.large_file_name}", headers=RANGE)),
    "HTTP archive": Reader(request("/cache/{case.name}"), kinds=DIRECTORY),
    "WebDAV listing": Reader(
        request("/cache/{case.name}/", "PROPFIND", {"depth": "1"}), kinds=DIRECTORY
    ),
    "S3": Reader(request("/s3/{case.large_file_name}")),
    "S3 listing": Reader(
        request("/s3/team?list-type=2&prefix={case.directory.name}/"), kinds=DIRECTORY
    ),
    # The parts of an image are files.
    "OCI manifest": Reader(
        request("/v2/{case.directory.name}/manifests/latest"),
        kinds=FILE,
        choose_name=lambda case: (f"oci/{case.directory.name}", "latest"),
    ),
    # A digest has no versions. Only HEAD says 404, which makes a client push the layer again.
    "OCI layer": Reader(
        request("/v2/image/blobs/{case.name}"),
        kinds=FILE,
        pasts=[Past.NOTHING],
        choose_name=lambda case: (case.compute_sha256(NEW), ""),
    ),
}
"""These ask whether any holder responds, and give up within seconds. They need a node of their own,
because one that is starting hundreds of downloads can take longer than that to answer."""
