"""Kills a worker, a node or the script during each of many loads with ``to_sql``.

Afterwards, the table must have all of the load's changes, or be unchanged.
``script.py`` is the load, and ``run.py`` injects the faults and checks the table.
"""
