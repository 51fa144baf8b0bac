"""The handler of each request type."""

from collections.abc import Callable
from typing import Any

from gossipcache import requests
from gossipcache.daemon.handlers import administration, exports, imports, reads, snapshots, tasks
from gossipcache.daemon.handlers.call import ApiCall
from gossipcache.requests import Request

_ROUTES: tuple[tuple[type[Request[Any]], Callable[[ApiCall, Any], object]], ...] = (
    # The node
    requests.HealthRequest.handled_by(lambda _call, _: {"status": "ok"}),
    requests.MetricsRequest.handled_by(administration.get_metrics),
    requests.StatusRequest.handled_by(administration.get_status),
    requests.LimitsRequest.handled_by(administration.get_limits),
    requests.LimitsChange.handled_by(administration.change_limits),
    requests.GcRequest.handled_by(
        lambda call, request: call.node.services.sweeper.sweep_and_collect_garbage(
            request.dry_run, evict_all=request.all
        )
    ),
    requests.UsageRequest.handled_by(administration.get_usage),
    requests.VerifyRequest.handled_by(
        lambda call, request: call.node.services.verifier.verify(request.task)
    ),
    requests.DrainRequest.handled_by(administration.drain_node),
    requests.StopRequest.handled_by(administration.stop_node),
    # The cluster
    requests.MembersRequest.handled_by(administration.list_members),
    requests.OverviewRequest.handled_by(
        lambda call, request: call.node.services.status_poller.collect(
            schedulers_only=request.schedulers_only
        )
    ),
    requests.MachinesRequest.handled_by(
        lambda call, _: call.node.services.handover.list_machines()
    ),
    requests.ClocksRequest.handled_by(
        lambda call, _: call.node.services.health.measure_clock_skews()
    ),
    requests.ReachabilityRequest.handled_by(
        lambda call, _: call.node.services.health.check_reachability()
    ),
    requests.PathsRequest.handled_by(lambda call, _: call.node.services.health.check_paths()),
    requests.RingRequest.handled_by(
        lambda call, request: call.node.services.status.describe_ring(request.task)
    ),
    requests.TransfersRequest.handled_by(
        lambda call, _: call.node.services.activity.list_transfers()
    ),
    requests.ChangesRequest.handled_by(lambda call, _: call.node.services.activity.list_changes()),
    requests.PolicyRequest.handled_by(lambda call, _: call.node.services.admin.describe_policy()),
    requests.PolicyChange.handled_by(
        lambda call, change: call.node.services.admin.change_policy(
            change.encryption, change.admission, change.forget_after_s
        )
    ),
    requests.InviteRequest.handled_by(administration.create_invite),
    requests.RevokeRequest.handled_by(
        lambda call, request: call.node.services.admin.revoke(
            request.name, with_nodes=request.with_nodes
        )
    ),
    requests.ForgetRequest.handled_by(
        lambda call, request: call.node.services.forgetter.forget(request.names)
    ),
    requests.RecoverRequest.handled_by(administration.recover),
    # Collections of tasks
    requests.ListRequest.handled_by(tasks.list_tasks),
    requests.ListPathsRequest.handled_by(
        lambda call, request: call.node.services.lister.list_page(request)
    ),
    requests.MirroredRequest.handled_by(
        lambda call, request: call.node.services.mirrored.list_upstreams(request.prefix)
    ),
    requests.LookupRequest.handled_by(
        lambda call, request: call.node.services.store_lister.look_up(request.entry_ids)
    ),
    requests.ProbeRequest.handled_by(
        lambda call, request: call.node.services.member_prober.probe_members(request.nodes)
    ),
    requests.PinsRequest.handled_by(lambda call, _: call.node.services.pins.list_pins()),
    requests.BatchImportRequest.handled_by(imports.import_batch),
    requests.BatchReadRequest.handled_by(reads.read_batch),
    requests.SnapshotReadRequest.handled_by(snapshots.read_snapshot),
    requests.BatchCopyRequest.handled_by(tasks.copy_batch),
    requests.BatchDeleteRequest.handled_by(tasks.delete_batch),
    requests.BatchPushRequest.handled_by(tasks.push_task),
    # One task
    requests.ImportRequest.handled_by(imports.import_task),
    requests.WantedFilesRequest.handled_by(imports.list_wanted_files),
    requests.StatRequest.handled_by(tasks.stat_task),
    requests.DeleteRequest.handled_by(
        lambda call, request: call.node.delete(request, or_mirrored=True)
    ),
    requests.ConfirmDeletionRequest.handled_by(
        lambda call, request: call.node.services.deleter.confirm_deletion(request)
    ),
    requests.CopyRequest.handled_by(lambda call, request: call.node.copy(request)),
    requests.RollbackRequest.handled_by(
        lambda call, request: call.node.rollback(request.task, timeout_s=request.timeout_s)
    ),
    requests.ClaimRequest.handled_by(tasks.claim_task),
    requests.ResolveRequest.handled_by(tasks.resolve_task),
    requests.HistoryRequest.handled_by(
        lambda call, request: call.node.history(request.task, timeout_s=request.timeout_s)
    ),
    requests.DiagnosisRequest.handled_by(
        lambda call, request: call.node.services.diagnoser.diagnose_availability(request.task)
    ),
    requests.WatchRequest.handled_by(
        lambda call, request: call.node.services.version_watcher.wait_for_version(
            request.task, request.after, request.after_digest, request.timeout_s
        )
    ),
    requests.FilesRequest.handled_by(tasks.list_files),
    requests.SnapshotRequest.handled_by(snapshots.open_snapshot),
    requests.LocationRequest.handled_by(tasks.locate_file),
    requests.ContentRequest.handled_by(reads.get_content),
    requests.ContentHeadRequest.handled_by(reads.get_content),
    requests.FetchRequest.handled_by(exports.fetch_task),
    requests.OutlineRequest.handled_by(exports.write_outline),
    requests.RangesRequest.handled_by(exports.copy_ranges),
    requests.SupplyRequest.handled_by(exports.supply_pieces),
    requests.ReclaimRequest.handled_by(exports.reclaim_space),
    requests.PushRequest.handled_by(tasks.push_task),
    requests.PinRequest.handled_by(tasks.pin_task),
    requests.UnpinRequest.handled_by(tasks.unpin_task),
)
HANDLERS = dict(_ROUTES)
