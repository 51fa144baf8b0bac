"""Plain HTTP and a subset of WebDAV, for curl, pip and build caches.

`/cache/PATH` is a mutable file and `/cache/cas/SHA256` is content-addressed. Directories are
implicit: one exists if it contains a file, or if the request path ends with a slash.
"""

from __future__ import annotations

from email.utils import formatdate
from html import escape
from urllib.parse import quote

from gossipcache.errors import GossipcacheError, NotFound, UsageError
from gossipcache.gateway.frontend import Frontend, matches_etag
from gossipcache.gateway.objects.gc import BUILD_CONTENT
from gossipcache.gateway.objects.refs import OCTETS, Entry, Value
from gossipcache.httpd.exchange import Exchange
from gossipcache.model.ids import derive_task_id

HTML_HEADER = ("content-type", "text/html; charset=utf-8")
XML_HEADER = ("content-type", "application/xml; charset=utf-8")
ALLOWED_METHODS = ("GET", "HEAD", "PUT", "DELETE", "OPTIONS", "PROPFIND", "MKCOL")
_HEX_DIGITS = frozenset("0123456789abcdef")


class WebDavFrontend(Frontend):
    """The front end for plain HTTP and WebDAV at `/cache/`."""

    allows_links = True

    async def handle_request(self, exchange: Exchange) -> None:
        request = exchange.request
        cid = "/".join(request.path)
        digest = _parse_cas_digest(request.path)
        names_file = len(request.path) > 1 and not request.has_trailing_slash
        match request.method:
            case "GET" | "HEAD" if digest is not None:
                await self._send_blob(exchange, digest)
            case "PUT" if digest is not None:
                await self.blobs.receive(exchange, digest, (BUILD_CONTENT,))
                await exchange.respond(201, b"", [])
            case "GET" | "HEAD" if request.has_trailing_slash:
                await self._send_directory_index(exchange, cid + "/")
            case "GET" | "HEAD":
                await self._send_file(exchange, cid)
            case "PUT" if names_file:
                await self._put_file(exchange, cid)
            case "DELETE" if digest is None and names_file:
                version = await self.evaluate_preconditions(request.headers, cid)
                if not await self.refs.delete(cid, version=version):
                    raise _make_file_not_found_error(cid)
                await exchange.respond(204, b"", [])
            case "OPTIONS":
                await exchange.respond(
                    200, b"", [("allow", ", ".join(ALLOWED_METHODS)), ("dav", "1")]
                )
            case "PROPFIND":
                await self._handle_propfind(exchange, cid)
            case "MKCOL":
                await exchange.respond(201, b"", [])
            case _:
                await exchange.respond(405, b"", [("allow", ", ".join(ALLOWED_METHODS))])

    async def _send_blob(self, exchange: Exchange, digest: str) -> None:
        content = await self.blobs.find(digest)
        if content is None:
            raise NotFound(f"no such blob: {digest}")
        kind = [("content-type", OCTETS)]
        await self.blobs.send(exchange, [content], f'"{digest}"', kind)

    async def _send_file(self, exchange: Exchange, cid: str) -> None:
        found = await self.refs.find(cid)
        if found is None:
            if await self._is_directory(cid):
                await exchange.respond(301, b"", [("location", _build_href(cid + "/"))])
                return
            raise _make_file_not_found_error(cid)
        value = found.value
        if matches_etag(exchange.request.headers.get("if-none-match"), value.etag):
            await exchange.respond(304, b"", [("etag", value.etag)])
            return
        headers = [("content-type", value.type), ("last-modified", _format_http_date(value))]
        await self.blobs.send(exchange, value.contents, value.etag, headers)

    async def _put_file(self, exchange: Exchange, cid: str) -> None:
        if "content-range" in exchange.request.headers:
            # Ignoring it would replace the entire file with this fragment (RFC 9110, 14.5).
            raise UsageError(
                "partial uploads are not supported", "send the entire file without Content-Range"
            )
        instead_of = await self.evaluate_preconditions(exchange.request.headers, cid)
        content = await self.blobs.receive(exchange, needed_by=(derive_task_id(cid, ""),))
        kind = exchange.request.headers.get("content-type", OCTETS)
        value = await self.put_ref(cid, content, kind=kind, instead_of=instead_of)
        await exchange.respond(201, b"", [("etag", value.etag)])

    # Directories

    async def _is_directory(self, cid: str) -> bool:
        async for _ in self.refs.entries(cid + "/", delimiter="/"):
            return True
        return False

    async def _send_directory_index(self, exchange: Exchange, directory: str) -> None:
        """Send an HTML index, which also works with `pip install --find-links`."""
        lines = [
            f"<!DOCTYPE html><title>/{escape(directory)}</title><h1>/{escape(directory)}</h1><pre>"
        ]
        async for entry in self.refs.entries(directory, delimiter="/"):
            name, about = entry.cid[len(directory) :], ""
            if entry.value is not None:
                about = f"  {entry.value.size} bytes  {_format_http_date(entry.value)}"
            lines.append(f'<a href="./{quote(name)}">{escape(name)}</a>{about}')
        await exchange.respond(200, "\n".join([*lines, "</pre>", ""]).encode(), [HTML_HEADER])

    async def _handle_propfind(self, exchange: Exchange, cid: str) -> None:
        """Handle PROPFIND (RFC 4918, 9.1), always returning all properties."""
        found = None if exchange.request.has_trailing_slash else await self.refs.find(cid)
        rows = []
        if found is not None:
            rows.append(_format_propfind_entry(Entry(cid, value=found.value)))
        elif exchange.request.has_trailing_slash or await self._is_directory(cid):
            rows.append(_format_propfind_entry(Entry(cid + "/")))
            if exchange.request.headers.get("depth") != "0":
                entries = self.refs.entries(cid + "/", delimiter="/")
                rows += [_format_propfind_entry(entry) async for entry in entries]
        else:
            raise _make_file_not_found_error(cid)
        text = '<?xml version="1.0" encoding="utf-8"?><D:multistatus xmlns:D="DAV:">'
        await exchange.respond(207, f"{text}{''.join(rows)}</D:multistatus>".encode(), [XML_HEADER])


def _format_propfind_entry(entry: Entry) -> str:
    value = entry.value
    if value is None:
        about = "<D:resourcetype><D:collection/></D:resourcetype>"
    else:
        # A single control character would make the whole XML document invalid.
        kind = value.type if value.type.isprintable() else OCTETS
        about = (
            f"<D:resourcetype/><D:getcontentlength>{value.size}</D:getcontentlength>"
            f"<D:getlastmodified>{_format_http_date(value)}</D:getlastmodified>"
            f"<D:getetag>{escape(value.etag)}</D:getetag>"
            f"<D:getcontenttype>{escape(kind)}</D:getcontenttype>"
        )
    return (
        f"<D:response><D:href>{escape(_build_href(entry.cid))}</D:href><D:propstat><D:prop>{about}"
        "</D:prop><D:status>HTTP/1.1 200 OK</D:status></D:propstat></D:response>"
    )


def _parse_cas_digest(path: tuple[str, ...]) -> str | None:
    """Return the digest in a `/cache/cas/SHA256` path, or None for any other path."""
    is_content = path[1:-1] == ("cas",) and len(path[-1]) == 64 and _HEX_DIGITS.issuperset(path[-1])
    return f"sha256:{path[-1]}" if is_content else None


def _build_href(cid: str) -> str:
    return "/" + quote(cid)


def _format_http_date(value: Value) -> str:
    return formatdate(value.modified_at, usegmt=True)


def _make_file_not_found_error(cid: str) -> GossipcacheError:
    return NotFound(f"no such file: /{cid}", "check the path")
