"""Defines the plan of a pipeline, and executes it.

The script builds the plan, and worker processes execute it. Start with ``plan.py``, then read
``program.py`` and ``operations/fusion.py``. Many names here are stored in pickles and cache keys,
so read "Stored names" in ``CONTRIBUTING.md`` before you rename a class or a function.
"""
