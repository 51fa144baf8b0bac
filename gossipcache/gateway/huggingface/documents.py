"""Build the JSON responses of the Hub API from a commit."""

from collections.abc import Mapping

import msgspec

from gossipcache.gateway.huggingface.commits import (
    Commit,
    RepoFile,
    Repository,
)
from gossipcache.httpd.connection import Headers
from gossipcache.httpd.exchange import Exchange
from gossipcache.model.fields import JsonObject
from gossipcache.model.hints import format_command
from gossipcache.model.ids import list_parent_names

JSON_HEADER = ("content-type", "application/json; charset=utf-8")


def build_repo_info(repository: Repository, commit: Commit, *, with_sizes: bool) -> JsonObject:
    files: list[JsonObject] = []
    for path, file in commit.files.items():
        files.append({"rfilename": path})
        if with_sizes:
            files[-1] |= {"size": file.size, "blobId": file.git_id}
            if not file.blob:
                files[-1]["lfs"] = {"sha256": file.etag, **file.lfs_sizes}
    body = {"id": repository.id, "tags": [], "downloads": 0, "likes": 0}
    body |= {"private": False, "gated": False, **commit.about, "disabled": False}
    return body | {"sha": commit.id, "lastModified": commit.date, "siblings": files}


def build_tree_entry(
    commit: Commit, path: str, file: RepoFile | None, *, expand: bool
) -> JsonObject:
    """Build a tree entry for a file, or for a directory if `file` is None."""
    entry: JsonObject = {"type": "directory", "path": path, "size": 0, "oid": commit.id}
    if file is not None:
        entry |= {"type": "file", "size": file.size, "oid": file.git_id}
        if not file.blob:
            entry["lfs"] = {"oid": file.etag, **file.lfs_sizes}
    if expand:
        entry["lastCommit"] = build_commit_info(commit)
    return entry


def build_commit_info(commit: Commit) -> JsonObject:
    body = {"id": commit.id, "title": "", "message": "", "date": commit.date}
    return body | {"authors": []}


def list_directory(
    files: Mapping[str, RepoFile], directory: str, *, recursive: bool
) -> dict[str, RepoFile | None]:
    """Map the path of each entry in a directory to its file, or to None for a subdirectory."""
    start = f"{directory}/" if directory else ""
    found: dict[str, RepoFile | None] = {}
    for path, file in files.items():
        if not path.startswith(start):
            continue
        inner = [parent for parent in list_parent_names(path) if len(parent) > len(directory)]
        if recursive or not inner:
            found[path] = file
        for parent in inner if recursive else inner[-1:]:  # The outermost one is last.
            found[parent] = None
    return found


async def respond_json(exchange: Exchange, body: object, headers: Headers = ()) -> None:
    await exchange.respond(200, msgspec.json.encode(body), [JSON_HEADER, *headers])


def format_import_hint(name: str) -> str:
    command = format_command("import --replace", "DIRECTORY", options=("-i", name))
    return f"to publish it, run {command}"
