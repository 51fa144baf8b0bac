"""The `mount` command, which shows one version of a directory until it is unmounted."""

import os
from functools import lru_cache
from pathlib import Path

import click

from gossipcache.cli.options import (
    GlobalOptions,
    format_examples,
    global_options,
    no_start_option,
    task_argument,
)
from gossipcache.cli.output import print_error
from gossipcache.client.library.cache import Cache
from gossipcache.client.mount.operations import SnapshotOperations
from gossipcache.client.mount.session import check_device, load_fuse, prepare_mount_point, serve
from gossipcache.errors import GossipcacheError, UsageError
from gossipcache.requests import TaskQuery


@click.command("mount", epilog=format_examples("mount images ~/images", "mount model m -t v2"))
@task_argument("digest", "version", path_option="target")
@click.option("-O", "--output", "target", metavar="PATH", help="Same as PATH.")
@no_start_option
@global_options
def mount_command(options: GlobalOptions, task: TaskQuery, target: str | None) -> None:
    """Show a directory at PATH, read-only, without copying it.

    Files are downloaded as they are read, and cached if there is room. The mount keeps its version
    if NAME is replaced. It lasts until Ctrl-C or 'fusermount3 -u PATH', and admits no other user.

    PATH must be an empty directory, or not exist. This needs the extra 'mount', and FUSE.
    """
    if not target:
        raise click.UsageError("missing argument 'PATH'")
    load_fuse()
    path, cache = Path(os.path.realpath(target)), Cache(options.home_path, start=options.autostart)
    if path.is_relative_to(os.path.realpath(options.home.path)):
        # The node would count the mounted files as its own when it measures its home.
        raise UsageError(
            f"cannot mount on {path}: it is inside the node's home", "choose another path"
        )

    def report_mounted() -> None:
        result = {"name": task.cid, "tag": task.tag, "path": str(path)}
        line = f"mounted {task.display_name} at {path}: {snapshot.digest}"
        options.print_result(result, [line], digest=snapshot.digest, version=snapshot.version)

    @lru_cache(maxsize=1)  # The kernel tries a failed read again.
    def print_once(message: str, hint: str) -> None:
        print_error(GossipcacheError(message, hint), home=options.home_path, as_json=False)

    def report_error(file: str, error: GossipcacheError) -> None:
        print_once(f"cannot read {path / file}: {error.message}", error.hint)

    with prepare_mount_point(path):
        check_device()
        snapshot = cache.snapshot(task.cid, task.tag, digest=task.digest, version=task.version)
        with snapshot:
            serve(SnapshotOperations(snapshot, report_mounted, options.warn, report_error), path)
