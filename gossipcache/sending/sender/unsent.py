"""Tell the user which paths of the source have not arrived whole, and why."""

import errno

from gossipcache.errors import GossipcacheError, SourceChanged, SourceGrowing, from_os_error
from gossipcache.model.units import format_truncated_list
from gossipcache.sending.sender.run import SendOutcome
from gossipcache.ssh.messages.send import Report
from gossipcache.system.filesystem import decode_path


def describe_unsent(
    outcome: SendOutcome, source_host: str
) -> tuple[list[GossipcacheError], dict[str, GossipcacheError]]:
    """Return an error for each cause, the gravest first, and the error of each path."""
    report = outcome.report
    errors = [_make_unreadable_error(report, source_host)] if report.unreadable else []
    by_path: dict[str, GossipcacheError] = {}
    for path, (code, text) in report.unreadable.items():
        by_path[decode_path(path)] = from_os_error(OSError(code, text, decode_path(path)))
    for paths, make_error in (
        (outcome.empty_names, _make_empty_error),
        (report.changed, _make_changed_error),
        (outcome.refused, _make_refused_error),
        (outcome.growing, _make_growing_error),
    ):
        names = sorted(set(map(decode_path, paths)).difference(by_path))
        by_path |= {name: make_error(name) for name in names}
        if names:
            errors.append(make_error(format_truncated_list(names)))
    # The report of a source on a host need not agree with what it has told the receivers.
    if not errors and any(status.skipped for status in outcome.statuses):
        errors.append(_make_changed_error("some files"))
    return errors, by_path


def _make_unreadable_error(report: Report, source_host: str) -> GossipcacheError:
    names = format_truncated_list(sorted(map(decode_path, report.unreadable)))
    causes = sorted({text for _, text in report.unreadable.values()})
    cause = format_truncated_list(causes)
    remedy = "make them readable"
    if all(code == errno.ENOENT for code, _ in report.unreadable.values()):
        remedy = "remove the links"
    return GossipcacheError(
        f"cannot read {names} on {source_host}: {cause}",
        f"{remedy} and send again, or leave them out with `exclude=...`",
    )


def _make_empty_error(names: str) -> GossipcacheError:
    return GossipcacheError(
        f"cannot delete the files in the copy of {names}: the source is empty",
        "check that its disk is mounted; to empty the copy on purpose, remove it with rm -r",
    )


def _make_changed_error(names: str) -> SourceChanged:
    return SourceChanged(
        f"cannot send {names}: changed or vanished meanwhile",
        "send again; if a file is always being rewritten, have its program save under another name"
        " and then rename it, or leave it out with `exclude=...`",
    )


def _make_refused_error(names: str) -> SourceChanged:
    return SourceChanged(
        f"cannot update {names}: the new version is not complete",
        "send again later; for a log that has started anew, remove its old copy first",
    )


def _make_growing_error(names: str) -> SourceChanged:
    return SourceGrowing(f"cannot send the final state of {names}: still being written")
