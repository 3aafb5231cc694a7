"""Kills, pauses and restarts the nodes of a ring of real processes, and checks that it recovers.

``blocks.py`` checks the ring and its blocks, ``records.py`` the records, and ``bootstrap.py`` nodes
that lose their seed while they join.
"""
