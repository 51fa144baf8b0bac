"""Sum the rows of `ls` by the first folder below a prefix, like `du --max-depth=1`."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from msgspec import Struct

from gossipcache.cli.output import format_table
from gossipcache.model.units import format_size

MAX_PRINTED_ROWS = 20


class SizedName(NamedTuple):
    name: str
    tag: str
    size: int


class FolderTotal(Struct, frozen=True):
    """The sum for a folder, whose name ends with a slash, or for the tags of one name."""

    name: str
    count: int
    """How many pairs of a name and a tag are summed."""
    size: int


def sum_by_folder(rows: Iterable[SizedName], prefix: str) -> list[FolderTotal]:
    """Return the totals, largest first. A folder ends with the first slash after `prefix`."""
    folders: defaultdict[str, list[SizedName]] = defaultdict(list)
    for row in rows:
        folder_length = row.name.find("/", len(prefix)) + 1
        folders[row.name[:folder_length] or row.name].append(row)
    totals = [
        FolderTotal(
            name,
            count=len({(row.name, row.tag) for row in members}),
            size=sum(row.size for row in members),
        )
        for name, members in folders.items()
    ]
    return sorted(totals, key=lambda total: (-total.size, total.name))


def format_totals(totals: Sequence[FolderTotal], size_heading: str) -> Iterable[str]:
    """Return a table of the largest totals, with one row for all others and one for the sum."""
    shown, hidden = list(totals[:MAX_PRINTED_ROWS]), totals[MAX_PRINTED_ROWS:]
    if hidden:
        shown.append(_merge(f"({len(hidden):,} more)", hidden))
    shown.append(_merge("total", totals))
    rows = [(total.name, f"{total.count:,}", format_size(total.size)) for total in shown]
    return format_table(("NAME", "COUNT", size_heading), rows)


def _merge(name: str, totals: Sequence[FolderTotal]) -> FolderTotal:
    count = sum(total.count for total in totals)
    return FolderTotal(name, count, size=sum(total.size for total in totals))
