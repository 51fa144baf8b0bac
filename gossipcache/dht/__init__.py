"""The distributed hash table that stores task records.

`membership` tracks which nodes are alive, `ring` assigns each task to three schedulers by
consistent hashing, and `records` replicates the task's record on those schedulers. Start with
`ring`, which is short, and then read the package docstrings of the other two. `placement` chooses
the machines that keep copies of a task's content.
"""
