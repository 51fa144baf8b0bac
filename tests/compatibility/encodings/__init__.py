"""The encodings that no struct describes: the bytes inside a field, around a message or in a file.

The saved samples were made from the inputs in these modules, so an input must not change.
"""

from tests.compatibility.encodings import cluster, content, home, wire

ENCODINGS = cluster.ENCODINGS | content.ENCODINGS | home.ENCODINGS | wire.ENCODINGS
VALUES = cluster.VALUES | content.VALUES | home.VALUES | wire.VALUES
"""Each function returns bytes or numbers that have to be exactly the same in every release."""
