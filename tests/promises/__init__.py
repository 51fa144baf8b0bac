"""Tables that cross the features, because a promise says "every".

Each table is a product of lists, and runs its cells side by side on real nodes. A new way to read
or to export needs one more row.
"""
