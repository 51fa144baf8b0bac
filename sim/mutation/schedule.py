"""Mutants of holder tracking and parent selection."""

from sim.mutation.mutant import Mutant

SCHEDULER_MUTANTS = (
    Mutant(
        name="lost-holder-kept",
        breaks="children are directed to a wiped node long after it lost its disk",
        module="gossipcache.schedule.holder_table",
        old="holder.expires_at = now + HEARTBEAT_TIMEOUT_S",
        new="holder.expires_at = now + 3600.0",
        scenarios=("wiped-holder",),
    ),
    Mutant(
        name="announcement-not-verified",
        breaks="a replica accepts unsigned and altered announcements",
        module="gossipcache.schedule.signing",
        old="verify(request.signed, ANNOUNCEMENT_DOMAIN)",
        new="request.signed.payload",
        scenarios=("forged-announcements",),
    ),
    Mutant(
        name="forwarded-announcement-accepted",
        breaks="a member can replay another member's announcements",
        module="gossipcache.schedule.signing",
        old="if request.signed.signer != sender:",
        new="if False:",
        scenarios=("forged-announcements",),
    ),
    Mutant(
        name="not-announced-to-new-replicas",
        breaks="a task has no known holders after its replicas die",
        module="gossipcache.schedule.announcer",
        old="deque(dict.fromkeys([*self._rebalance_queue, *self._local_tasks]))",
        new="self._rebalance_queue",
        scenarios=("replicas-die",),
    ),
    Mutant(
        name="record-not-restored",
        breaks="a task is lost with its replicas, even though complete copies exist",
        module="gossipcache.schedule.holder_table",
        old="unknown.append(task_id)",
        new="pass",
        scenarios=("replicas-die",),
    ),
    Mutant(
        name="session-dies-with-its-owner",
        breaks="a download finds no new parents after its scheduler dies",
        module="gossipcache.schedule.session",
        old="if best is not None and best != self.replica:",
        new="if best is not None and self._last_response_at < 0:",
        scenarios=("owner-then-parent-death",),
    ),
    Mutant(
        name="session-never-returns-to-its-owner",
        breaks="a short fault splits the readers into swarms that each cost the source a copy",
        module="gossipcache.schedule.session",
        old="return replica, min(retry_times, default=inf)",
        new="return replica, inf",
        scenarios=("broadcast-owner-stalls",),
    ),
    Mutant(
        name="deletion-not-told-to-returning-holder",
        breaks="a node keeps and lists tasks that were deleted while it was offline",
        module="gossipcache.schedule.announcer",
        old="effects.append(ReportChanged(changed))",
        new="pass",
        scenarios=("delete-dead-holder",),
    ),
    Mutant(
        name="zones-ignored",
        breaks="a file crosses zone boundaries once per child",
        module="gossipcache.schedule.assignments",
        old=" if self.cluster.zone_of(parent) == zone\n",
        new="\n",
        scenarios=("broadcast-zones",),
    ),
)
