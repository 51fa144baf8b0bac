"""Mutants of store durability, integrity checking and eviction."""

from __future__ import annotations

from sim.mutation.mutant import Mutant

STORE_MUTANTS = (
    Mutant(
        name="bitmap-before-data",
        breaks="after a power loss, zero-filled pieces are treated as present",
        module="gossipcache.transfer.store.store",
        old="        self._sync(task_id)\n\n        def marked",
        new="        def marked",
        scenarios=("child-power-loss-midway",),
    ),
    Mutant(
        name="settled-before-sync",
        breaks="after a power loss, a zero-filled copy is treated as complete",
        module="gossipcache.transfer.store.store",
        old="            self._sync(task_id)\n        except",
        new="            pass\n        except",
        scenarios=("child-power-loss",),
    ),
    Mutant(
        name="import-before-sync",
        breaks="an acknowledged import is lost in a power failure",
        module="gossipcache.transfer.store.blobs",
        old="        self._disk.sync_all("
        "[*paths, *map(_manifests, paths), self.folder, *others])\n",
        new="",
        scenarios=("cluster-power-loss",),
    ),
    Mutant(
        name="unpublished-shown",
        breaks="an interrupted import is listed as a task",
        module="gossipcache.transfer.store.index",
        old="if unpublished or task.published]",
        new="]",
        scenarios=("import-cut-off",),
    ),
    Mutant(
        name="last-copy-evicted",
        breaks="eviction deletes the last copy of a task",
        module="gossipcache.node.content.eviction",
        old="        if await may_drop(services, proposal.task_id, others=others):",
        new="        if True:",
        scenarios=("quota-of-the-last-copy",),
    ),
    Mutant(
        name="rot-served",
        breaks="a corrupt copy is exported without being detected",
        module="gossipcache.transfer.store.scrub",
        old="            if _digest(file, manifest, index, buffer) "
        "!= tree.get_piece_digest(index):",
        new="            if False:",
        scenarios=("bit-rot",),
    ),
    Mutant(
        name="torn-entry-believed",
        breaks="a node fails to start after a power loss",
        module="gossipcache.system.journal",
        old="    if _compute_checksum(prefix[_CHECKSUMMED_SLICE], body) != checksum:\n"
        "        return None\n",
        new="",
        scenarios=("rotten-index",),
    ),
)
