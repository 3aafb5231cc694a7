"""Holds the state that a running attempt shares with its worker's watcher thread.

This package runs in worker processes. Start with ``progress.py``, then read ``work_stealing.py``.
``order_check.py`` detects functions whose results depend on earlier items.
"""
