import pytest

from gossipcache.errors import IntegrityError
from tests.fakes.manifests import PIECE
from tests.transfer.samples import StoreHarness
from tests.transfer.store.support import NEW, complete_download, truncate


@pytest.mark.parametrize("content", [NEW, b""], ids=["data", "empty"])
@pytest.mark.parametrize("is_missing", [False, True])
def test_open_fails_until_repair_when_file_is_missing_or_resized(
    harness: StoreHarness, content: bytes, is_missing: bool
) -> None:
    path = harness.content_path(harness.import_bytes(content))
    harness.disk.remove(path) if is_missing else truncate(harness, path, PIECE)
    with pytest.raises(IntegrityError):
        harness.content()
    assert harness.blob().state == "suspect"
    harness.store.verifier.verify(harness.blob().blob_id)
    assert harness.blob().is_complete == (not content)
    complete_download(harness, content, harness.manifest())
    assert harness.content() == content
