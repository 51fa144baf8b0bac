"""Compare an output with some content, and write what it lacks. Every export to a path ends here.

The simulator runs this module too, so it must not use `os` or a clock.
"""

import dataclasses
from collections.abc import Callable, Sequence

from msgspec import Struct
from msgspec.structs import replace

from gossipcache.model.results import ExportResult, FetchResult, FileChange
from gossipcache.requests import ExportRequest
lazy from gossipcache.files.known_files import KnownFiles
lazy from gossipcache.files.materialize import ContentFile, OutputWriter, compare_output
lazy from gossipcache.files.output_checker import OutputChecker
lazy from gossipcache.files.output_options import OutputOptions
lazy from gossipcache.system.filesystem import Disk

LINKED_OUTPUT_WARNING = (
    "the disk has no room for a second copy, so large files are hard links to the cached ones;"
    " replace them instead of editing them"
)


class OpenContent(Struct, frozen=True):
    """One version of the content, as a source describes it to one attempt.

    Attributes:
        file: What the output is compared with. It need not have any data yet.
        write_missing: Gets the files that the comparison with `file` has found missing, and writes
            them. Raises `Setback`.
    """

    result: FetchResult
    file: "ContentFile"
    write_missing: "Callable[[OutputWriter, ContentFile], ExportResult]"


def write_output(
    disk: Disk,
    request: ExportRequest,
    content: OpenContent,
    *,
    token: str,
    check_output: Callable[[], None] = lambda: None,
    before_commit: Callable[[], None] = lambda: None,
    known: KnownFiles | None = None,
) -> ExportResult:
    """Bring `request.path` in line with `content`. The caller sets the result's `seconds`."""
    result, file = content.result, dataclasses.replace(content.file, known=known)
    if file.is_tree:
        file = dataclasses.replace(file, checker=OutputChecker(result))
    options = OutputOptions.from_request(request, check_output, before_commit)
    link = result.may_link
    with compare_output(disk, file, request.path, options, token=token, link=link) as writer:
        if request.dry_run:
            return describe_export(request, result, writer.changes, writer.list_warnings())
        return content.write_missing(writer, file)


def describe_export(
    request: ExportRequest,
    result: FetchResult,
    changes: Sequence[FileChange],
    warnings: Sequence[str],
    method: str = "copy",
) -> ExportResult:
    """Return the result of an export, with the `warnings` of the client after those of the node."""
    warnings = [*result.warnings, *warnings]
    if method == "link" and not request.link:
        warnings.append(LINKED_OUTPUT_WARNING)
    is_update = any(change.action == "updated" for change in changes)
    if request.dry_run and is_update and not request.overwrite:
        warnings.append("existing files are updated only with `overwrite=True`")
    return ExportResult.from_download(
        replace(result, warnings=tuple(warnings)),
        str(request.path),
        changes,
        method=method,
        verbose=request.verbose or request.dry_run,
    )
