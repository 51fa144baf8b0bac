"""The warnings about mixed builds, which `status`, `doctor` and the console share."""

from collections.abc import Sequence

from gossipcache.errors import UnsupportedVersion
from gossipcache.model.hints import UPGRADE_HINT
from gossipcache.model.results import ErrorReport, MemberInfo
from gossipcache.model.units import format_truncated_list


def find_incompatible_members(members: Sequence[MemberInfo]) -> ErrorReport | None:
    """Return a problem if any member has no protocol version in common with the local node."""
    names = [member.name for member in members if member.is_incompatible]
    if not names:
        return None
    listed = format_truncated_list(names)
    message = f"cannot connect to {listed}: no protocol version in common"
    return ErrorReport(UnsupportedVersion.code, message, UPGRADE_HINT)


def find_other_builds(
    release: str, build: str, members: Sequence[MemberInfo]
) -> ErrorReport | None:
    """Return a problem if any online member runs another build than `build`, the local one."""
    others = [
        f"{member.name} runs {member.release} (build {member.build})"
        for member in members
        if member.reachable and member.build != build
    ]
    if not others:
        return None
    listed = format_truncated_list(others)
    message = f"this machine runs {release} (build {build}), but {listed}"
    return ErrorReport(UnsupportedVersion.code, message, UPGRADE_HINT)
