"""Mutants of what keeps the version of a snapshot."""

from sim.mutation.mutant import Mutant

SNAPSHOT_MUTANTS = (
    Mutant(
        name="holders-not-asked-to-keep",
        breaks="a snapshot loses the files that its machine has not read yet",
        module="gossipcache.node.commands.snapshot",
        old="others[: version.copies]",
        new="others[:0]",
        scenarios=("snapshot-outlasts-replaces",),
    ),
    Mutant(
        name="snapshot-shards-swept",
        breaks="a sweep deletes the shards of a snapshot that is idle",
        module="gossipcache.node.commands.snapshot",
        old="self.shards.note_use(version)",
        new="pass",
        scenarios=("snapshot-keeps-shards",),
    ),
)
