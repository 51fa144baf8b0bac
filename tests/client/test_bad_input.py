"""Extreme input gets a quick and true answer."""

import inspect
import subprocess
import textwrap

import pytest

from gossipcache import Cache
from gossipcache.errors import UsageError
from gossipcache.system.disk import OsDirHandle
from gossipcache.testing import cluster

DEPTH = 1100


@pytest.mark.parametrize(("name", "tag"), [("n" * 50_000, ""), ("name", "t" * 50_000)], ids="nt")
def test_import_is_a_usage_error_when_name_exceeds_a_request(cache, name, tag):
    with pytest.raises(UsageError, match="too long"):
        cache.import_bytes(b"1", name, tag)


@pytest.mark.slow
def test_deep_directory_is_written_in_linear_time_and_removed(cache, tmp_path, monkeypatch):
    source, opened = tmp_path / "source", []
    open_dir = OsDirHandle.open_dir
    subprocess.run(["mkdir", "-p", f"{source}{'/d' * DEPTH}"], check=True)
    try:
        (source / ("d/" * DEPTH) / "file").write_bytes(b"data")
        cache.import_file(source, "deep")
    finally:
        subprocess.run(["rm", "-r", source], check=True)

    def count(handle, name):
        opened.append(name)
        return open_dir(handle, name)

    monkeypatch.setattr(OsDirHandle, "open_dir", count)
    checkout = cache.get("deep")
    assert (checkout / ("d/" * DEPTH) / "file").read_bytes() == b"data"
    assert len(opened) < 10 * DEPTH
    cache.delete("deep")
    assert not checkout.exists()
    assert not list(checkout.parents[2].glob(".trash*"))


@pytest.mark.slow
def test_get_or_create_and_cluster_clean_up_after_deep_directory():
    outputs = []

    def create(output):
        outputs.append(output)
        subprocess.run(["mkdir", "-p", f"{output}{'/d' * DEPTH}"], check=True)
        (output / ("d/" * DEPTH) / "file").write_bytes(b"data")

    with cluster(1) as (node,):
        checkout = node.get_or_create("deep", create)
        assert (checkout / ("d/" * DEPTH) / "file").read_bytes() == b"data"
    assert not outputs[0].parent.exists()
    assert not node.home.exists()


def test_watch_example_loads_a_version_when_publisher_is_ahead(cache, monkeypatch):
    blocks = inspect.getdoc(Cache.watch).split("\n\n")
    example = next(block for block in blocks if ".watch(" in block)
    cache.import_bytes(b"old", "policy", "latest")
    first = next(cache.watch("policy", "latest"))
    cache.import_bytes(b"new", "policy", "latest", replace=True)
    monkeypatch.setattr(cache, "watch", lambda *_: [first])
    variables = {"cache": cache}
    exec(textwrap.dedent(example), variables)
    assert variables["weights"].read_bytes() == b"new"
