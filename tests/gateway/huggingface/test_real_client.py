"""Run huggingface_hub against a mirror. `make clients` installs it."""

import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from gossipcache.testing import cluster
from tests.fakes.origin import HUB_PAGE_SIZE, HUB_TOKEN, FakeHub
from tests.gateway.conftest import GatewayClient
from tests.gateway.test_clients import build_hub_environment, run

pytestmark = [pytest.mark.external, pytest.mark.clients]

FILES = {"README.md": b"public", "config.json": b"{}", "model.bin": os.urandom(2**20 + 1)}
Evaluator = Callable[[str], str]


@pytest.fixture
def hub() -> Iterator[FakeHub]:
    with FakeHub(FILES) as hub:
        yield hub


@pytest.fixture
def evaluate(hub: FakeHub, tmp_path: Path) -> Iterator[Evaluator]:
    """Yield a function that prints an expression, in which `hf` is a client of the mirror."""
    pytest.importorskip("huggingface_hub")
    with cluster(1, {"gateway.listen": "127.0.0.1:0", "gateway.hub_origin": hub.address}) as nodes:
        environment = build_hub_environment(GatewayClient(nodes[0]), tmp_path)
        yield lambda expression: run(
            sys.executable,
            "-c",
            f"import huggingface_hub as hf; print({expression})",
            **environment,
        ).strip()


def test_client_logs_in_and_checks_access(evaluate: Evaluator) -> None:
    with pytest.raises(AssertionError, match="GatedRepoError"):
        evaluate("hf.auth_check('me/gated')")
    calls = f"hf.login('{HUB_TOKEN}'), hf.auth_check('me/gated'), hf.whoami()['name']"
    assert evaluate(calls).endswith(HUB_TOKEN)


@pytest.mark.parametrize("arguments", ["'me/gated'", "'me/model', repo_type='kernel'"])
def test_client_downloads_readme(evaluate: Evaluator, arguments: str) -> None:
    snapshot = evaluate(f"hf.snapshot_download({arguments}, allow_patterns='README.md')")
    assert Path(snapshot, "README.md").read_bytes() == FILES["README.md"]


def test_client_lists_directory_of_several_pages(hub: FakeHub, evaluate: Evaluator) -> None:
    hub.files |= {f"data/{number}": b"" for number in range(2 * HUB_PAGE_SIZE + 1)}
    count = evaluate("len({entry.path for entry in hf.list_repo_tree('me/model', 'data')})")
    assert int(count) == 2 * HUB_PAGE_SIZE + 1
