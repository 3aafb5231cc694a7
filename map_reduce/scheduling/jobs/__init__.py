"""Decides which of a job's tasks runs where and when.

This package is pure code, which the job's master runs. Start with ``scheduler.py``, which consumes
the events in ``events.py`` and returns the effects in ``effects.py``. ``ledger.py`` tracks which
attempts count.
"""
