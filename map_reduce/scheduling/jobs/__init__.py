"""Decides which of a job's tasks runs where and when.

This package does no I/O, and runs in the job's master. Start with ``scheduler.py``, which consumes
the events in ``events.py`` and returns the effects in ``effects.py``. ``ledger.py`` tracks the
state of each task, including its winning attempt.
"""
