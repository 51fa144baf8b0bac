"""Bugs in what a disk must bring back, and in what leaves it."""

from __future__ import annotations

from sim.mutation.mutant import Mutant

STORE = (
    Mutant(
        name="bitmap-before-data",
        breaks="after a power loss a node takes pieces for there that are zeros",
        module="gossipcache.transfer.store.store",
        old="        self._sync(task_id)\n\n        def marked",
        new="        def marked",
        scenarios=("child-power-loss-midway",),
    ),
    Mutant(
        name="settled-before-sync",
        breaks="after a power loss a node takes a copy for whole that is zeros",
        module="gossipcache.transfer.store.store",
        old="            self._sync(task_id)\n        except",
        new="            pass\n        except",
        scenarios=("child-power-loss",),
    ),
    Mutant(
        name="import-before-sync",
        breaks="an import is acknowledged whose bytes a power loss takes back",
        module="gossipcache.transfer.store.blobs",
        old="        self._disk.sync_all("
        "[*paths, *map(_manifests, paths), self.folder, *others])\n",
        new="",
        scenarios=("cluster-power-loss",),
    ),
    Mutant(
        name="unpublished-shown",
        breaks="an import that died half-way is shown as a task",
        module="gossipcache.transfer.store.index",
        old="if unpublished or task.published]",
        new="]",
        scenarios=("import-cut-off",),
    ),
    Mutant(
        name="last-copy-evicted",
        breaks="a full disk throws away the only copy there is",
        module="gossipcache.node.content.eviction",
        old="        if await may_drop(services, proposal.task_id, others=others):",
        new="        if True:",
        scenarios=("quota-of-the-last-copy",),
    ),
    Mutant(
        name="rot-served",
        breaks="a rotten copy is exported as it is",
        module="gossipcache.transfer.store.scrub",
        old="            if _digest(file, manifest, index, buffer) != tree.digest_at(index):",
        new="            if False:",
        scenarios=("bit-rot",),
    ),
    Mutant(
        name="torn-entry-believed",
        breaks="a node does not start any more after a power loss",
        module="gossipcache.system.journal",
        old="    if _checksum(prefix[_CHECKSUMMED_SLICE], body) != checksum:\n        return None\n",
        new="",
        scenarios=("rotten-index",),
    ),
)
