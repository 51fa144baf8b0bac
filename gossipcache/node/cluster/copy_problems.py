"""Turn the schedulers' reports of missing copies into warnings for the user."""

from collections.abc import Sequence
from typing import NamedTuple

from gossipcache.errors import EntryNotFound, NodeUnreachable, PartialFailure
from gossipcache.model.hints import format_command
from gossipcache.model.results import ErrorReport
from gossipcache.model.units import format_count, format_truncated_list
from gossipcache.protocol.messages.diagnostics import MAX_SAMPLED_NAMES, MissingCopies, NameSample


class CopyProblems(NamedTuple):
    """What the cluster's names lack."""

    without_copy_count: int
    under_replicated_count: int
    losses: tuple[ErrorReport, ...]
    """What no machine can bring back."""
    warnings: tuple[ErrorReport, ...]
    """What may mend itself, or can still be read."""


def describe_missing_copies(reports: Sequence[MissingCopies]) -> CopyProblems:
    """Add up the reports, each of which covers other names.

    A scheduler that has restarted does not know what an offline machine holds. So a name counts as
    lost only if no machine at all is awaited.
    """
    without_copy = _merge([report.without_copy for report in reports])
    too_few = _merge([report.too_few for report in reports])
    awaited = sorted({name for report in reports for name in report.awaited})
    is_announcing = any(report.is_announcing for report in reports)
    losses, warnings = [], []
    if without_copy.names and (awaited or is_announcing):
        warnings.append(_describe_unreachable(without_copy, awaited))
    elif without_copy.names:
        losses.append(_describe_lost(without_copy))
    if too_few.names:
        warnings.append(_describe_too_few(too_few, awaited))
    return CopyProblems(without_copy.count, too_few.count, tuple(losses), tuple(warnings))


def _merge(samples: Sequence[NameSample]) -> NameSample:
    names = sorted({name for sample in samples for name in sample.names})
    return NameSample(sum(sample.count for sample in samples), tuple(names[:MAX_SAMPLED_NAMES]))


def _describe_lost(sample: NameSample) -> ErrorReport:
    first = sample.names[0]
    subject = format_count(sample.count, "file is", "files are")
    hint = (
        f"import {first.display_name} again with --replace, or run"
        f" {format_command('delete', first.cid, tag=first.tag)}"
    )
    if sample.count > 1:
        hint += "; 'gossipcache ls' shows the others with 0 copies"
    message = f"{subject} lost, because no machine has a copy: {_format_names(sample)}"
    return ErrorReport(EntryNotFound.code, message, hint)


def _describe_unreachable(sample: NameSample, awaited: Sequence[str]) -> ErrorReport:
    subject = format_count(sample.count, "file has", "files have")
    message = f"{subject} no copy on an online machine: {_format_names(sample)}"
    hint = "a machine is still reporting its files; try again in a moment"
    if awaited:
        hint = (
            f"start {format_truncated_list(awaited)}; for a machine that is gone for good, run"
            " 'gossipcache cluster forget MACHINE'"
        )
    return ErrorReport(NodeUnreachable.code, message, hint)


def _describe_too_few(sample: NameSample, awaited: Sequence[str]) -> ErrorReport:
    subject = format_count(sample.count, "file has", "files have")
    message = f"{subject} fewer copies than requested: {_format_names(sample)}"
    remedy = "add a machine, or raise the quota of a full one"
    if awaited:
        remedy = f"start {format_truncated_list(awaited)}, or {remedy}"
    hint = f"copies are made once another trusted machine has room; if this stays, {remedy}"
    return ErrorReport(PartialFailure.code, message, hint)


def _format_names(sample: NameSample) -> str:
    listed = ", ".join(name.display_name for name in sample.names)
    rest_count = sample.count - len(sample.names)
    return f"{listed} and {rest_count} more" if rest_count > 0 else listed
