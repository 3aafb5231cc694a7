"""Starts a node's worker processes, and assigns attempts to them.

This package runs on nodes. Start with ``pool.py``, then read ``slot.py``. It is unrelated to the
user's ``Pool``, which is in ``client/executors/``.
"""
