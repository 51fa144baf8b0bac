"""The commands on a folder: the entries of one tag whose names share a prefix such as `run/3/`.

A folder has no record. `listing` finds its entries, and each other module does one command on them.
"""
