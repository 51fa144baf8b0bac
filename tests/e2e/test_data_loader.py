"""Run the guide's dataset in a real PyTorch `DataLoader`. Run this with `make weights`."""

from pathlib import Path

import pytest

from gossipcache import Cache
from gossipcache.testing import cluster
from tests.transcripts import find_blocks

GUIDE = Path(__file__).parents[2] / "docs/how-to/python.md"

pytestmark = [pytest.mark.external, pytest.mark.pytorch]


def test_data_loader_reads_each_file_once_in_an_epoch(tmp_path):
    from torch.utils.data import DataLoader

    blocks = find_blocks(GUIDE.read_text(), "python")
    (example,) = (block for block in blocks if "__getitems__" in block)
    namespace = {"Cache": Cache}
    exec(example, namespace)
    contents = [b"sample %04d" % number for number in range(1000)]
    for number, content in enumerate(contents):
        (tmp_path / str(number)).write_bytes(content)

    with cluster(2) as (holder, reader):
        holder.import_file(tmp_path, "samples")
        dataset = namespace["Samples"](reader, "samples")
        loader = DataLoader(
            dataset, batch_size=64, shuffle=True, num_workers=2, multiprocessing_context="fork"
        )
        for _ in range(2):
            assert sorted(sample for batch in loader for sample in batch) == contents
