"""Calls functions that have call limits: a concurrency, a rate or retries.

This package runs in worker processes. Start with ``attempt.py``, then read ``dispatcher.py`` and
``caller.py``. ``docs/internals/calls.md`` describes the design.
"""
