"""Mutation testing: inject bugs into the production code and check that scenarios detect them.

Start with `mutant`, which defines a bug as a source patch, then `campaign`.
"""
