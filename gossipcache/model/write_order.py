"""The order in which many files are written and deleted. Nothing here does I/O.

Readers take a folder for finished once it has its *last file*: the one that was written last, or
one with a name such as `_SUCCESS`. So that file arrives after all others of its folder, and goes
before them. This holds for the folders at every depth, such as each checkpoint of a run.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from itertools import takewhile

from gossipcache.model.results import ClusterEntry

COMPLETION_NAMES = frozenset({"_SUCCESS", ".metadata", "_metadata", "commit_success.txt"})
"""What Spark, PyTorch, Parquet writers and Orbax write last. A batch does not keep their times."""


def plan_stages[T](items: Iterable[T], describe: Callable[[T], tuple[str, int]]) -> list[list[T]]:
    """Group `items` so that each stage must be written after the earlier ones have succeeded.

    `describe` returns the name of an item, and when it was written. Deletions take the stages in
    reverse. A folder without subfolders has two stages, or three if it has a completion name that
    is not its newest file.
    """
    described = [(item, *describe(item)) for item in items]
    files = [(written_at, name) for _, name, written_at in described if not name.endswith("/")]
    last_files = find_last_files(files)
    stages = defaultdict[tuple[int, ...], list[T]](list)
    for item, name, _ in described:
        rank: tuple[int, ...] = ()
        if name in last_files:
            folder = last_files[name]
            rank = (-folder.count("/"), has_completion_name(name) and get_folder(name) == folder)
        stages[rank].append(item)
    return [stages[rank] for rank in sorted(stages)]


def find_last_files(files: Iterable[tuple[int, str]]) -> dict[str, str]:
    """Return the outermost folder that each last file completes. `files` has times and names."""
    newest_first = [name for _, name in sorted(files, reverse=True)]
    named = defaultdict[str, list[str]](list)
    for name in filter(has_completion_name, newest_first):
        named[get_folder(name)].append(name)
    last_files: dict[str, str] = {}
    completed: set[str] = set()
    for name in newest_first:
        latest = [name]
        for folder in takewhile(lambda folder: folder not in completed, iter_folders(name)):
            completed.add(folder)
            last_files |= dict.fromkeys([*latest, *named[folder]], folder)
            latest = named[folder] or latest  # They follow even a newer file of their folder.
    return last_files


def describe_entry(entry: ClusterEntry) -> tuple[str, int]:
    return entry.name, entry.last_change


def list_completion_flags(entries: Iterable[ClusterEntry]) -> list[ClusterEntry]:
    """Return the last files that exist to say that their own folder is finished.

    While that folder is overwritten, they must be absent. Any other last file may be data that is
    read by itself, and so stays until it is replaced.
    """
    files = [entry for entry in entries if entry.kind == "file" and not entry.name.endswith("/")]
    last_files = find_last_files((entry.last_change, entry.name) for entry in files)
    last = (entry for entry in files if entry.name in last_files)
    return [entry for entry in last if has_completion_name(entry.name) or not entry.size]


def has_completion_name(name: str) -> bool:
    return name.rpartition("/")[2] in COMPLETION_NAMES


def get_folder(name: str) -> str:
    """Return `name` up to and including its last slash."""
    return name[: name.rfind("/") + 1]


def iter_folders(name: str) -> Iterator[str]:
    """Yield the folders that contain `name`, from the innermost to the empty root."""
    while folder := get_folder(name):
        yield folder
        name = folder[:-1]
    yield ""
