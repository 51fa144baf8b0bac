"""Tests for the requests of `import --spread`."""

from unittest.mock import Mock

import pytest

from gossipcache.client.commands.spread import command
from gossipcache.requests import MachinesRequest
from gossipcache.testing import cluster

pytestmark = pytest.mark.slow


def test_small_files_share_a_batch_when_the_importer_takes_no_share(tmp_path, monkeypatch):
    for number in range(20):
        (tmp_path / f"{number}").write_text(f"{number}")
    import_files = Mock(wraps=command.import_files)
    monkeypatch.setattr(command, "import_files", import_files)
    decode = MachinesRequest.decode_result

    def list_others(response):
        return [machine for machine in decode(response) if not machine.is_local]

    monkeypatch.setattr(MachinesRequest, "decode_result", list_others)
    with cluster(2) as (importer, other):
        importer.import_file(tmp_path, "data", spread=True)
        assert len(other.list("data/", local=True)) == 20
    assert import_files.call_count == 1
