"""Build and parse the XML documents of the S3 API."""

import re
from functools import lru_cache
from xml.parsers import expat

from gossipcache.gateway.s3.operations import S3Error
from gossipcache.model.units import format_utc

XML_DECLARATION = b'<?xml version="1.0" encoding="UTF-8"?>\n'
XMLNS_ATTRIBUTE = ' xmlns="http://s3.amazonaws.com/doc/2006-03-01/"'
OWNER_XML = "<Owner><ID>gossipcache</ID><DisplayName>gossipcache</DisplayName></Owner>"
MAX_XML_ELEMENTS = 100_000
"""Enough for 10,000 parts, each with all its checksums."""
MAX_XML_TEXT_CHARS = 4096
"""Enough for the longest allowed key, which is 1,024 bytes."""
XML_CHUNK_BYTES = 64 * 1024
"""A new element must start in every chunk of this size, which bounds the parser's work."""
_NEEDS_ESCAPE = re.compile(r"[&<>\x00-\x1f]")
_NAMED_ENTITIES = {"&": "&amp;", "<": "&lt;", ">": "&gt;"}


def format_element(name: str, *inner: str) -> str:
    return f"<{name}>{''.join(inner)}</{name}>"


def build_document(name: str, *inner: str, namespace: str = XMLNS_ATTRIBUTE) -> bytes:
    return XML_DECLARATION + f"<{name}{namespace}>{''.join(inner)}</{name}>".encode()


def format_fields(**fields: object) -> str:
    """Build one text element for each field whose value is not None."""
    return "".join(
        f"<{name}>{escape_text(str(value))}</{name}>"
        for name, value in fields.items()
        if value is not None
    )


def escape_text(text: str) -> str:
    """Escape markup, and also control characters, so that parsers preserve them."""
    return _NEEDS_ESCAPE.sub(_escape_character, text)


def _escape_character(match: re.Match[str]) -> str:
    return _NAMED_ENTITIES.get(match[0]) or f"&#{ord(match[0])};"


@lru_cache(maxsize=256)  # The objects of a listing often share their second.
def format_timestamp(at: float) -> str:
    return format_utc(at).replace(" ", "T")


def parse_records(data: bytes, *names: str) -> list[list[dict[str, str]]]:
    """Parse XML, returning each element with one of `names` as a dict of its children's text.

    DTDs are rejected to prevent entity expansion attacks, and all sizes are bounded.
    """
    parser = expat.ParserCreate(namespace_separator=" ")
    parser.buffer_text = True  # Avoid one callback per line.
    found: dict[str, list[dict[str, str]]] = {name: [] for name in names}
    path: list[str] = [""]
    count = 0

    def malformed_error(what: str) -> S3Error:
        return S3Error(400, "MalformedXML", f"invalid XML: the document {what}")

    def reject_dtd(*_about: object) -> None:
        raise malformed_error("has a DTD")

    def on_start_element(tag: str, _attributes: object) -> None:
        nonlocal count
        count += 1
        if count > MAX_XML_ELEMENTS:
            raise malformed_error("has too many elements")
        path.append(tag.rpartition(" ")[2])
        if path[-2] in found:
            found[path[-2]][-1][path[-1]] = ""
        if path[-1] in found:
            found[path[-1]].append({})

    def read(text: str) -> None:
        if path[-2] in found:
            record = found[path[-2]][-1]
            record[path[-1]] += text
            if len(record[path[-1]]) > MAX_XML_TEXT_CHARS:
                raise malformed_error("has a text node that is too long")

    parser.StartDoctypeDeclHandler = reject_dtd
    parser.StartElementHandler = on_start_element
    parser.EndElementHandler = lambda _tag: path.pop()
    parser.CharacterDataHandler = read
    try:
        for start in range(0, len(data), XML_CHUNK_BYTES):
            before, step = count, data[start : start + XML_CHUNK_BYTES]
            parser.Parse(step, False)
            if count == before and len(step) == XML_CHUNK_BYTES:
                raise malformed_error("has an element that is too long")
        parser.Parse(b"", True)
    except expat.ExpatError as error:
        raise malformed_error(f"is not well-formed ({error})") from error
    return list(found.values())
