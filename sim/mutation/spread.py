"""Mutants of what keeps the shards of spread directories, and of what frees them."""

from sim.mutation.mutant import Mutant

SPREAD_MUTANTS = (
    Mutant(
        name="shard-claims-ignored",
        breaks="a sweep deletes the shards of a write that is paused",
        module="gossipcache.node.spread.sweeper",
        old="claimed = set(map(_get_owner, running))",
        new="claimed = set()",
        scenarios=("spread-paused-writes",),
    ),
    Mutant(
        name="previous-shards-swept",
        breaks="rollback finds the previous version of a spread directory without its files",
        module="gossipcache.node.spread.sweeper",
        old="heads += list_live_references(read, now_s)",
        new="heads += list_live_references(read, now_s)[:1]",
        scenarios=("spread-paused-writes",),
    ),
    Mutant(
        name="reused-shard-not-renewed",
        breaks="a paused sweep deletes shards that an import has reused meanwhile",
        module="gossipcache.node.spread.claims",
        old="await records.renew(renewed, LOOKUP_TIMEOUT_S)",
        new="pass",
        scenarios=("spread-paused-sweeps",),
    ),
    Mutant(
        name="ended-claim-kept",
        breaks="the shards of a killed import stay for good",
        module="gossipcache.node.spread.sweeper",
        old="if node not in responses or responses[node].running:",
        new="if True:",
        scenarios=("spread-import-killed",),
    ),
    Mutant(
        name="interrupted-import-swept",
        breaks="an interrupted import has to send everything again",
        module="gossipcache.node.spread.sweeper",
        old="sweep = _Sweep(self, keeps_interrupted=True)",
        new="sweep = _Sweep(self, keeps_interrupted=False)",
        scenarios=("spread-import-abandoned",),
    ),
    Mutant(
        name="interrupted-shard-held",
        breaks="for a minute after Ctrl-C, gc cannot free the shard that was being written",
        module="gossipcache.node.references.reconciler",
        old="0.0 if is_shard(signed.manifest.cid) else PENDING_TTL_S",
        new="PENDING_TTL_S",
        scenarios=("spread-import-collected",),
    ),
    Mutant(
        name="read-shards-swept",
        breaks="two replaces remove a spread directory from under its reader",
        module="gossipcache.node.spread.sweeper",
        old="used.update(response.used)",
        new="pass",
        scenarios=("spread-read-outlasts-replaces",),
    ),
    Mutant(
        name="shards-of-lost-name-swept",
        breaks="a sweep deletes a dataset whose name an offline machine has yet to restore",
        module="gossipcache.node.spread.sweeper",
        old="signed.blob_id not in used and not may_have_lost_name",
        new="signed.blob_id not in used",
        scenarios=("spread-records-lost",),
    ),
    Mutant(
        name="evicted-shards-return-in-pieces",
        breaks="a loader in a full cache downloads shards that have to evict others",
        module="gossipcache.node.spread.reader",
        old="returns = reader.has_lacked_room",
        new="returns = False",
        scenarios=("spread-full-cache-epochs",),
    ),
)
