"""Tell the user which option would make an import fit, and advise none that would not."""

from collections.abc import Mapping, Sequence

from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import GossipcacheError, NoSpace, advise_option
from gossipcache.model.results import StorageMachine
from gossipcache.requests import ImportRequest, MachinesRequest

LINK_ADVICE = "add `link=True` to import large files without copying them"
SPREAD_FILL_FRACTION = 0.9
"""Shards do not fill the room to the last byte, and the importing machine has some in transit."""


def advise_for_directory(
    error: NoSpace,
    client: ControlClient,
    request: ImportRequest,
    sizes: Mapping[str, int],
    linkable_bytes: int,
) -> None:
    """Extend the hint of `error`. `sizes` has those of the files, by their relative paths."""
    machines = _list_machines(client)
    local_room = [machine.room_bytes for machine in machines if machine.is_local]
    copied_bytes = sum(sizes.values()) - linkable_bytes
    advice = []
    if _would_spread_fit(sizes, request, machines):
        advice.append("it fits if you add `spread=True`, which uses the other machines' disks too")
    is_link_enough = linkable_bytes > 0 and all(copied_bytes <= room for room in local_room)
    if is_link_enough and _may_link(client, request):
        advice.append(LINK_ADVICE)
    _add_advice(error, advice)


def advise_for_file(
    error: NoSpace, client: ControlClient, request: ImportRequest, size: int
) -> None:
    """Extend the hint of `error`."""
    if request.spread:  # It is being spread already.
        return
    advice = []
    if _may_link(client, request):
        advice.append(LINK_ADVICE)
    others = (item for item in _list_machines(client) if not item.is_local)
    emptiest = max(others, key=lambda item: item.room_bytes, default=None)
    if emptiest is not None and size <= emptiest.room_bytes:
        # Spreading this file would not help, because it would have to pass through this machine.
        advice.append(
            f"import it on {emptiest.name}, which has room; files that you import with"
            " `spread=True` take space here only until another machine has them"
        )
    _add_advice(error, advice)


def _may_link(client: ControlClient, request: ImportRequest) -> bool:
    return not (request.link or client.uses_system_node)


def _list_machines(client: ControlClient) -> Sequence[StorageMachine]:
    try:
        return client.send(MachinesRequest())
    except GossipcacheError:  # The lack of space is what the user has to hear about.
        return ()


def _would_spread_fit(
    sizes: Mapping[str, int], request: ImportRequest, machines: Sequence[StorageMachine]
) -> bool:
    if request.cid is None or all(machine.is_local for machine in machines):
        return False
    size, copies = sum(sizes.values()), min(request.copies or 1, len(machines))
    # No machine takes more than one copy of each byte.
    room_bytes = sum(min(item.room_bytes, size) for item in machines)
    return copies * size <= SPREAD_FILL_FRACTION * room_bytes


def _add_advice(error: NoSpace, advice: list[str]) -> None:
    if advice:
        advise_option(error, "; ".join([*advice, error.hint]))
