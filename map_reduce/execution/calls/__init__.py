"""Runs the calls of user functions that have a concurrency limit, a rate limit or retries.

This package runs in worker processes. Start with ``attempt.py``, then read ``dispatcher.py`` and
``caller.py``. ``docs/internals/calls.md`` describes the design.
"""
