"""The commands on a folder: the entries of one tag whose names share a prefix such as `run/3/`.

A folder has no record, so each command starts from a `folder_listing`.
"""
