import hashlib

import pytest
from blake3 import blake3

from gossipcache.errors import IntegrityError
from gossipcache.system.filesystem import BytesFile
from gossipcache.system.real_env import ThreadWorkerPool
from gossipcache.transfer.store import integrity
from tests.fakes.manifests import PIECE, build_digest_tree, manifest_for, random_content

CONTENT = random_content(100 * PIECE + 1)


def verify_in_two_threads(data: bytes, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    monkeypatch.setattr(integrity, "MULTITHREADING_THRESHOLD_BYTES", 0)
    info, tree, progress = (
        manifest_for(CONTENT).manifest.blob,
        build_digest_tree(CONTENT),
        list[int](),
    )
    new_worker = ThreadWorkerPool().serial_worker
    integrity.verify_all_pieces(BytesFile(data), info, tree, new_worker, progress.append)
    return progress


def test_verify_all_pieces_reads_each_piece_once(monkeypatch: pytest.MonkeyPatch) -> None:
    progress = verify_in_two_threads(CONTENT, monkeypatch)
    assert (len(progress), max(progress)) == (101, len(CONTENT))


@pytest.mark.parametrize("index", [0, 1, 99])
def test_verify_all_pieces_names_corrupt_piece(monkeypatch: pytest.MonkeyPatch, index: int) -> None:
    data = CONTENT[: index * PIECE] + b"bad" + CONTENT[index * PIECE + 3 :]
    with pytest.raises(IntegrityError, match=f"piece {index} "):
        verify_in_two_threads(data, monkeypatch)


@pytest.mark.parametrize("size", [0, 1, PIECE, PIECE + 1, 3 * PIECE])
@pytest.mark.parametrize("scheme", ["blake3", "sha256"])
def test_content_is_accepted_only_with_true_tree_and_digest(size: int, scheme: str) -> None:
    content = CONTENT[:size]
    hasher = blake3(content) if scheme == "blake3" else hashlib.sha256(content)
    manifest = manifest_for(content, digest=f"{scheme}:{hasher.hexdigest()}").manifest
    assert integrity.match_content(manifest.blob, content) is not None
    assert integrity.match_content(manifest.blob, content + b"x") is None
    integrity.verify_digest(BytesFile(content), manifest)
    forged = manifest_for(content, digest=f"{scheme}:{0:064}").manifest
    with pytest.raises(IntegrityError):
        integrity.verify_digest(BytesFile(content), forged)
