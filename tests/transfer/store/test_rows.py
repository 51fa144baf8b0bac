from msgspec.structs import replace

from gossipcache.protocol.manifest import renew_manifest
from gossipcache.transfer.store.rows import merge_reference
from tests.fakes.manifests import PUBLISHER, make_reference, manifest_for
from tests.transfer.store.support import NEW, OLD, make_pending, refer_to


def test_merge_makes_newer_version_current_in_either_order() -> None:
    old, new = replace(refer_to(OLD), is_imported=True), refer_to(NEW, generation=2)
    for merged in (merge_reference([old], new), merge_reference([new], old)):
        assert set(merged) == {new, replace(old, state="superseded")}


def test_merge_keeps_newer_manifest_and_flags_when_blob_is_equal() -> None:
    old, new = replace(refer_to(OLD), is_imported=True), refer_to(OLD, generation=2)
    assert merge_reference([old], new) == [replace(new, is_imported=True)]
    assert merge_reference([new], refer_to(OLD)) == [new]


def test_merge_keeps_current_manifest_when_same_blob_becomes_pending() -> None:
    merged = merge_reference([refer_to(OLD)], make_pending(OLD, generation=2))
    assert merged == [replace(refer_to(OLD), is_pending=True)]


def test_merge_never_undoes_renewal() -> None:
    signed = manifest_for(OLD, expires_at=2000)
    first, renewed = map(make_reference, (signed, renew_manifest(signed, None, 2, PUBLISHER)))
    assert (renewed.expires_at, renewed.copies) == (None, 2)
    assert merge_reference([first], renewed) == merge_reference([renewed], first) == [renewed]
