"""Plain HTTP and a subset of WebDAV, for curl, pip and build caches.

`/cache/PATH` is the file named `PATH`, and `/cache/cas/SHA256` the one named `sha256:SHA256`. A
folder exists if it has an entry, or the marker that MKCOL stores.
"""

import re
from contextlib import aclosing, suppress
from functools import partial
from html import escape
from urllib.parse import quote, unquote, urlsplit

import trio
from cachetools import TTLCache
from msgspec.structs import replace

from gossipcache.errors import (
    Conflict,
    EntryNotFound,
    GossipcacheError,
    NotFound,
    NotPermitted,
    PreconditionFailed,
    QuorumLost,
    UsageError,
)
from gossipcache.gateway.auth import current_token
from gossipcache.gateway.context import FrontendContext
from gossipcache.gateway.folders import copy_folder, delete_folder
from gossipcache.gateway.frontend import Frontend
from gossipcache.gateway.listing import PathLister
from gossipcache.gateway.objects import (
    CACHE_TTL_S,
    SANDBOX_HEADER,
    check_public_name,
    format_etag,
    is_permitted,
)
from gossipcache.gateway.paths import (
    PathInfo,
    PathResolver,
    build_metadata,
    make_no_such_file_error,
)
from gossipcache.httpd.conditions import check_unchanged
from gossipcache.httpd.exchange import Exchange
from gossipcache.httpd.ranges import send_content
from gossipcache.model.hints import format_command
from gossipcache.model.ids import (
    check_not_folder_name,
    is_digest_cid,
    is_in_build_cache,
    list_parent_names,
    normalize_cid,
)
from gossipcache.model.modes import split_mask
from gossipcache.model.results import ClusterEntry
from gossipcache.node.commands.lister import has_path
from gossipcache.requests import CopyRequest, ImportRequest, TaskQuery

URL_PREFIX = "/cache/"
MAX_EMPTIED_FOLDERS = 10_000
EMPTIED_TTL_S = 3600.0
HTML_HEADER = ("content-type", "text/html; charset=utf-8")
XML_HEADER = ("content-type", "application/xml; charset=utf-8")
ALLOW_HEADER = ("allow", "GET, HEAD, PUT, DELETE, OPTIONS, PROPFIND, MKCOL, COPY, MOVE")
_CAS_PATH_PATTERN = re.compile(r"cas/([0-9a-fA-F]{64})")


class WebDavFrontend(Frontend):
    """The front end for plain HTTP and WebDAV at `/cache/`."""

    allows_links = True

    def __init__(self, context: FrontendContext) -> None:
        super().__init__(context)
        self._paths = PathResolver(context)
        self._lister = PathLister(context.objects)
        self._emptied = TTLCache[str, None](MAX_EMPTIED_FOLDERS, EMPTIED_TTL_S, trio.current_time)
        """The folders from which we have removed a file. They exist even if that was the last one,
        because a client goes on to list and delete them. A marker would stay if it did not."""

    async def handle_request(self, exchange: Exchange) -> None:
        request = exchange.request
        path = _parse_path("/".join(request.path[1:]))
        names_file = bool(path) and not request.has_trailing_slash
        is_mutable = not is_digest_cid(path)
        match request.method:
            case "GET" | "HEAD" if names_file:
                await self._handle_get(exchange, path)
            case "GET" | "HEAD":
                await self._handle_get_directory(exchange, path)
            case "PUT" if names_file:
                await self._put_file(exchange, path)
            case "DELETE" if names_file and is_mutable:
                await self._delete_file(exchange, path)
            case "DELETE" if path and is_mutable:
                await self._delete_collection(exchange, f"{path}/")
            case "COPY" | "MOVE" if path and (is_mutable or request.method == "COPY"):
                await self._handle_copy(exchange, path)
            case "OPTIONS":
                await exchange.respond(200, b"", [ALLOW_HEADER, ("dav", "1")])
            case "PROPFIND":
                await self._handle_propfind(exchange, path, names_file=names_file)
            case "MKCOL" if is_mutable:
                await self._make_collection(exchange, path)
            case _:
                await exchange.respond(405, b"", [ALLOW_HEADER])

    async def _handle_get(self, exchange: Exchange, path: str) -> None:
        try:
            await self._send_file(exchange, path)
        except NotFound:
            # Misses are frequent in a build cache, and a listing involves every scheduler.
            is_miss = is_in_build_cache(path) or exchange.response_started
            if is_miss or not await self._lister.has_entries(f"{path}/"):
                raise
            await exchange.respond(301, b"", [("location", _build_href(f"{path}/"))])

    async def _send_file(self, exchange: Exchange, path: str) -> None:
        request = exchange.request
        async with self._paths.open_for_request(request, path) as (info, reader):
            headers = [
                SANDBOX_HEADER,
                ("content-type", info.content_type),
                ("last-modified", info.last_modified),
            ]
            open_range = None if reader is None else partial(self.objects.stream, reader)
            await send_content(
                exchange, info.size, info.etag, headers, open_range, modified_at=info.modified_at
            )

    async def _handle_get_directory(self, exchange: Exchange, path: str) -> None:
        if exchange.request.has_trailing_slash:
            check_unchanged(exchange.request.headers)
            await self._send_directory_page(exchange, path and f"{path}/")
        else:
            await exchange.respond(301, b"", [("location", URL_PREFIX)])

    async def _put_file(self, exchange: Exchange, path: str) -> None:
        headers = exchange.request.headers
        if "content-range" in headers:
            # Ignoring it would replace the entire file with this fragment (RFC 9110, 14.5).
            raise UsageError(
                "partial uploads are not supported", "send the entire file without Content-Range"
            )
        request = ImportRequest(None, path)
        if not is_digest_cid(path):
            condition = await self._paths.evaluate_preconditions(headers, path)
            stored = {name: headers[name] for name in ("content-type",) if name in headers}
            request = replace(
                request, replace=True, metadata=build_metadata(stored), **condition._asdict()
            )
        async with aclosing(exchange.iter_body()) as body:
            result = await self.objects.put(_limit_retention(request), body)
        await exchange.respond(201, b"", [("etag", format_etag(result.digest))])

    async def _make_collection(self, exchange: Exchange, path: str) -> None:
        """Handle MKCOL (RFC 4918, 9.3). Clients repeat it before each upload."""
        needs_marker = True
        with suppress(QuorumLost):  # A write may still be accepted, and a marker does no harm.
            needs_marker = await self._is_marker_missing(path)
        if needs_marker:
            await self.objects.put(_limit_retention(ImportRequest(None, f"{path}/")), b"")
        await exchange.respond(201)

    async def _is_marker_missing(self, path: str) -> bool:
        """Return whether a folder needs a marker. Raises `Conflict` if it cannot be created."""
        marker = f"{path}/"
        if not path or _is_above_prefix(marker) or await self.objects.find(TaskQuery(marker)):
            return False
        signed = await self.objects.find(TaskQuery(path), is_path=True)
        if signed is None:
            return True
        if await self._lister.has_folder(path):
            return False
        # Not 405, which clients take to mean that the folder exists.
        raise Conflict(
            f"cannot create the folder {marker!r}: {signed.manifest.cid!r} is a file or an"
            " imported directory",
            "choose another name",
        )

    async def _delete_file(self, exchange: Exchange, path: str) -> None:
        if await self._paths.delete(path, exchange.request.headers):
            self._keep_parents(path)
            await exchange.respond(204)
            return
        signed = await self.objects.find(TaskQuery(path))
        if signed is not None and signed.manifest.kind == "tree":
            raise Conflict(
                f"cannot delete {path!r}: it is a directory",
                f"run {format_command('delete', path)} to delete all of it",
            )
        folder = f"{path}/"
        is_known = folder in self._emptied or await self.objects.find(TaskQuery(folder))
        if not is_known and (is_in_build_cache(path) or not await self._lister.has_entries(folder)):
            raise make_no_such_file_error(path)
        await self._delete_collection(exchange, folder)

    def _keep_parents(self, path: str) -> None:
        for parent in list_parent_names(path):
            self._emptied[f"{parent}/"] = None

    def _forget_folder(self, folder: str) -> None:
        """Note that a folder is gone with all below it, and that its parents are not."""
        for name in [name for name in self._emptied if name.startswith(folder)]:
            self._emptied.pop(name, None)
        self._keep_parents(folder.removesuffix("/"))

    async def _delete_collection(self, exchange: Exchange, folder: str) -> None:
        """Delete the files in a folder (RFC 4918, 9.6.1), unless it overlaps a directory.

        A URL without a slash (RFC 4918, 5.2) deletes only a folder that has no files.
        """
        headers = exchange.request.headers
        # An unset variable in `run/$STEP/` must not select all of `run/`.
        if exchange.request.target.partition("?")[0].endswith("//"):
            raise UsageError(
                f"cannot delete {folder!r}: the URL ends with two slashes",
                "end it with one slash to delete every file in the folder",
            )
        if headers.get("depth", "infinity") != "infinity":
            raise UsageError(f"invalid Depth: {headers['depth']!r}", "omit it to delete a folder")
        if any(name.startswith("if") for name in headers):
            raise UsageError(
                f"cannot delete {folder!r} on a condition: a folder has no version",
                "delete its files one by one",
            )
        entries = list(filter(has_path, await self._list_untagged(folder)))
        has_files = any(not entry.name.endswith("/") or entry.size for entry in entries)
        if has_files and not exchange.request.has_trailing_slash:
            raise Conflict(
                f"cannot delete {folder.removesuffix('/')!r}: it is a folder",
                "end the URL with a slash to delete every file in it",
            )
        directories = [entry.name for entry in entries if entry.kind == "tree"]
        for path in (folder.removesuffix("/"), *directories):
            await self._paths.check_no_directory(path)
        await delete_folder(self.objects, entries)
        if entries or folder in self._emptied:
            self._forget_folder(folder)
        await exchange.respond(204)

    async def _handle_copy(self, exchange: Exchange, source: str) -> None:
        """Handle COPY and MOVE (RFC 4918, 9.8 and 9.9)."""
        headers = exchange.request.headers
        if any(name.startswith("if") for name in headers):
            raise UsageError("conditional copies are not supported", "use `Overwrite: F` instead")
        destination = _parse_destination(headers.get("destination", ""))
        request = CopyRequest(
            TaskQuery(source),
            destination.rstrip("/"),
            replace=True,
            move=exchange.request.method == "MOVE",
            if_digest="none" if headers.get("overwrite", "").upper() == "F" else None,
        )
        if request.to_name == source:
            raise NotPermitted(f"cannot copy {source!r} onto itself", "change the Destination")
        signed = await self.objects.find(request.task, is_path=True)
        if signed is not None and (signed.manifest.cid, signed.manifest.kind) == (source, "tree"):
            await self._check_hides_no_folder(request)
            await self.objects.copy(request, is_directory=True)
        elif signed is None or exchange.request.has_trailing_slash:
            await self._copy_collection(request, headers.get("depth", "infinity"))
        else:
            check_not_folder_name(destination)
            await self._check_hides_no_folder(request)
            await self._copy_file(request)
        if request.move:
            self._forget_folder(f"{source}/")
        await exchange.respond(201)

    async def _check_hides_no_folder(self, request: CopyRequest) -> None:
        """Refuse a new name if a file and a folder would share one. A client sees only the file."""
        if await self.objects.find(TaskQuery(request.to_name), is_path=True) is not None:
            return
        if await self._lister.has_folder(request.to_name):
            raise _make_exists_error(request)
        for parent in filter(is_permitted, list_parent_names(request.to_name)):
            if await self.objects.find(TaskQuery(parent)) is not None:
                raise Conflict(
                    f"cannot create {request.to_name!r}: {parent!r} is no folder",
                    "change the Destination",
                )

    async def _copy_collection(self, request: CopyRequest, depth: str) -> None:
        """Copy or move each entry of a folder to a new one. rclone renames a folder this way."""
        source, target = f"{request.task.cid}/", f"{request.to_name}/"
        entries = await self._list_untagged(source)
        if not entries:
            raise make_no_such_file_error(source)
        if depth != "infinity":
            raise UsageError(f"invalid Depth: {depth!r}", "omit it to copy a folder")
        if target.startswith(source):
            raise NotPermitted(f"cannot copy {source!r} into itself", "change the Destination")
        file = await self._paths.find(request.to_name)
        if file or await self._lister.has_folder(request.to_name):
            raise _make_exists_error(request)
        await copy_folder(self.objects, entries, request)

    async def _list_untagged(self, folder: str) -> list[ClusterEntry]:
        return [task async for task in self.objects.iter_tasks(folder) if not task.tag]

    async def _copy_file(self, request: CopyRequest) -> None:
        try:
            await self.objects.copy(request)
        except EntryNotFound:
            if request.move:
                raise
            # A file inside a directory is not a blob of its own, so its bytes have to be copied.
            put = ImportRequest(None, request.to_name, replace=True, if_digest=request.if_digest)
            async with (
                self._paths.open(request.task.cid) as (_, reader),
                self.objects.stream(reader) as chunks,
            ):
                await self.objects.put(replace(put, **split_mask(reader.mask)), chunks)

    async def _send_directory_page(self, exchange: Exchange, directory: str) -> None:
        """Send an HTML page of links, which also works with `pip install --find-links`."""
        title = escape(URL_PREFIX + directory)
        lines = [f"<!DOCTYPE html><title>{title}</title><h1>{title}</h1><pre>"]
        for entry in await self._list_members(directory, "1"):
            name = entry.path[len(directory) :]
            details = "" if entry.is_directory else f"  {entry.size} bytes  {entry.last_modified}"
            lines.append(f'<a href="./{quote(name)}">{escape(name)}</a>{details}')
        await exchange.respond(200, "\n".join([*lines, "</pre>", ""]).encode(), [HTML_HEADER])

    async def _handle_propfind(self, exchange: Exchange, path: str, *, names_file: bool) -> None:
        """Handle PROPFIND (RFC 4918, 9.1), always returning all properties."""
        directory = path and f"{path}/"
        file = await self._paths.find(path) if names_file else None
        if file is not None:
            entries = [file]
        else:
            depth = exchange.request.headers.get("depth", "infinity")
            entries = [PathInfo(directory, 0), *await self._list_members(directory, depth)]
        rows = "".join(map(_format_propfind_entry, entries))
        text = '<?xml version="1.0" encoding="utf-8"?><D:multistatus xmlns:D="DAV:">'
        await exchange.respond(207, f"{text}{rows}</D:multistatus>".encode(), [XML_HEADER])

    async def _list_members(self, directory: str, depth: str) -> list[PathInfo]:
        """Return what is in a directory, down to `depth`.

        Raises `NotFound` if there is no such directory, because a sync tool would take an empty
        listing as the order to empty its destination.
        """
        if depth == "0":
            if not _is_above_prefix(directory):
                await self._check_folder_exists(directory)
            return []
        await self._lister.check_listable(directory)
        members: dict[str, PathInfo] = {}
        delimiter = "/" if depth == "1" else ""
        entries = self._lister.iter_entries(directory, delimiter=delimiter, has_directories=True)
        async for entry in entries:
            for parent in reversed(list_parent_names(entry.path)):
                if len(parent) >= len(directory):
                    members.setdefault(f"{parent}/", PathInfo(f"{parent}/", entry.created_at))
            if entry.path != directory:
                is_marker = entry.path.endswith("/")  # As S3 clients make for an empty folder.
                members[entry.path] = PathInfo(entry.path, entry.created_at) if is_marker else entry
        if not members:
            await self._check_folder_exists(directory)
        return list(members.values())

    async def _check_folder_exists(self, directory: str) -> None:
        is_stored = await self._lister.has_folder(directory.removesuffix("/"))
        if not is_stored and directory not in self._emptied:
            raise NotFound(f"no such folder: {directory!r}", "check the path")


def _make_exists_error(request: CopyRequest) -> GossipcacheError:
    # With `Overwrite: T`, RFC 4918 would have us delete all that is there.
    error_type = PreconditionFailed if request.if_digest else Conflict
    return error_type(f"cannot create {request.to_name!r}: it exists", "delete it first")


def _is_above_prefix(directory: str) -> bool:
    """Return whether the token's prefix lies below a directory, which then counts as existing."""
    granted = current_token.get().prefix
    return granted != directory and granted.startswith(directory)


def _limit_retention(request: ImportRequest) -> ImportRequest:
    if is_in_build_cache(request.cid or ""):
        return replace(request, retention="cache", ttl_s=CACHE_TTL_S)
    return request


def _format_propfind_entry(entry: PathInfo) -> str:
    # sccache becomes read-only if a directory lacks this.
    properties = f"<D:getlastmodified>{entry.last_modified}</D:getlastmodified>"
    if entry.is_directory:
        properties += "<D:resourcetype><D:collection/></D:resourcetype>"
    else:
        properties += (
            f"<D:resourcetype/><D:getcontentlength>{entry.size}</D:getcontentlength>"
            f"<D:getetag>{escape(entry.etag)}</D:getetag>"
        )
        # A single control character would make the whole XML document invalid.
        if "content-type" in entry.metadata and entry.content_type.isprintable():
            properties += f"<D:getcontenttype>{escape(entry.content_type)}</D:getcontenttype>"
    return (
        f"<D:response><D:href>{_build_href(entry.path)}</D:href><D:propstat><D:prop>{properties}"
        "</D:prop><D:status>HTTP/1.1 200 OK</D:status></D:propstat></D:response>"
    )


def _parse_path(text: str) -> str:
    """Return the name that the part of a URL after `/cache/` refers to."""
    check_public_name(text)
    match = _CAS_PATH_PATTERN.fullmatch(text)
    return normalize_cid(f"sha256:{match[1]}" if match else text)


def _parse_destination(url: str) -> str:
    with suppress(ValueError):
        path = unquote(urlsplit(url).path, errors="strict")
        if path.rstrip("/").startswith(URL_PREFIX):
            return _parse_path(path.removeprefix(URL_PREFIX))
    raise UsageError(f"invalid Destination: {url!r}", f"use a URL under {URL_PREFIX}")


def _build_href(path: str) -> str:
    return URL_PREFIX + quote(path)
