"""Runs the map attempts of jobs that use the cache.

This package runs in worker processes. Start with ``attempt.py``. ``docs/internals/cache.md``
describes the design.
"""
