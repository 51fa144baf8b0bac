"""List the files of a spread directory as entries, for programs from when each of them was one."""

from msgspec.structs import replace

from gossipcache.client.commands.name_lookup import find_spread_directory
from gossipcache.client.transport.api import ControlClient
from gossipcache.model.results import ClusterTasks
from gossipcache.requests import FilesRequest, ListRequest, TaskQuery


def list_with_spread_files(
    client: ControlClient, prefix: str, *, strict: bool = False
) -> ClusterTasks:
    """List the entries under `prefix`, and the files under it if it leads into a spread directory.

    Such a file has the other fields of its directory. Only a directory without a tag is searched.
    """
    listing = client.list_with_mirrored(prefix, strict=strict)
    if listing.silent or listing.degraded:
        return listing
    # No name can be inside a directory that has its tag.
    if any(not entry.tag for entry in listing.entries):
        return listing
    name = find_spread_directory(client, TaskQuery(prefix))
    if name is None:
        return listing
    page = client.send(ListRequest(name, all=True, strict=strict, tag=""))
    directory = next((entry for entry in page.entries if entry.name == name), None)
    if directory is None:  # It has just been deleted.
        return listing
    template = replace(directory, kind="file", etag="", mask=0, is_spread=False)
    files = [
        replace(template, name=path, size=file.size, digest=file.digest)
        for file in client.send(FilesRequest(TaskQuery(name)))
        if (path := f"{name}/{file.path}").startswith(prefix)
    ]
    entries = sorted((*files, *listing.entries), key=lambda entry: (entry.name, entry.tag))
    return replace(listing, entries=tuple(entries))
