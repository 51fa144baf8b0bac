"""Tests that the size of a directory is that of its files, wherever users see it."""

import os
from pathlib import Path

import pytest

from gossipcache import Cache
from gossipcache.cli.objects import format_export_result
from gossipcache.model.results import (
    DownloadSource,
    ExportResult,
    FetchResult,
    FileChange,
    Progress,
)


@pytest.mark.parametrize("size", [0, 5, pytest.param(2**24 + 5, marks=pytest.mark.slow)])
def test_directory_size_omits_listing_and_padding(cache: Cache, tmp_path: Path, size: int) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "data/file").write_bytes(b"x" * size)
    reports: list[Progress] = []

    imported = cache.import_file(tmp_path / "data", progress=reports.append)

    assert imported.size == reports[-1].done_bytes == size
    assert cache.stat("data").size == size
    assert [task.size for task in cache.list(local=True)] == [size]
    assert cache.copy("data", "copy").size == size
    for exported in (
        cache.export("copy", tmp_path / "all"),
        cache.export("data", tmp_path / "part", include=["file"]),
        cache.export("data", os.devnull),
        cache.export("data", os.devnull, include=["file"]),
    ):
        assert exported.size == exported.resumed_bytes == size


def test_export_sources_add_up_to_size_of_files() -> None:
    sources = (DownloadSource("0a", "a", 900), DownloadSource("0b", "b", 100))
    download = FetchResult(1000, 0, "", sources, content_size=600)

    result = ExportResult.from_download(download, "out", [])

    assert {source.name: source.size_bytes for source in result.sources} == {"a": 500, "b": 100}
    assert (result.size, result.network_bytes, result.resumed_bytes) == (600, 600, 0)


def test_export_reports_size_after_compression() -> None:
    sources = (DownloadSource("0a", "a", 900, saved_bytes=500), DownloadSource("0b", "b", 100))
    download = FetchResult(1000, 0, "", sources, content_size=600)

    result = ExportResult.from_download(download, "out", [FileChange("added", "file")])

    assert (result.network_bytes, result.wire_bytes) == (600, 500)
    lines = list(format_export_result(result, dry_run=False))
    assert lines[1:] == ["  500 B from a (compressed to 400 B)", "  100 B from b"]


def test_export_counts_bytes_that_were_sent_twice() -> None:
    sources = (DownloadSource("0a", "a", 1050),)
    download = FetchResult(1000, 0, "", sources, content_size=600, network_bytes=1050)

    assert ExportResult.from_download(download, "out", []).network_bytes == 650
