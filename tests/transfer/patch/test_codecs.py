"""Windows that Zstandard does not accept as an ordinary dictionary."""

import numpy as np
import pytest

from gossipcache.system.filesystem import BytesFile
from gossipcache.transfer.patch.codecs import WindowReader, decode_matches, encode_matches
from tests.fakes.manifests import random_content

DICTIONARY_MAGIC = b"\x37\xa4\x30\xec"


@pytest.mark.parametrize("length", [1, 2, 3, 1000])
def test_matches_round_trip_when_window_starts_with_dictionary_magic(length: int) -> None:
    base = DICTIONARY_MAGIC + random_content(3 * length)
    reader = WindowReader(BytesFile(base).read_into, len(base))
    new = reader.read(length + 1, length)
    body = encode_matches(new, reader.read_dictionary(length, length))
    out = np.empty_like(new)
    decode_matches(body, reader.read_dictionary(length, length), out)
    assert out.tobytes() == new.tobytes()
    assert len(body) < 50
