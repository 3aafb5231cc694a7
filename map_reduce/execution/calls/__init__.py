"""Calls functions that have a concurrency, a rate or retries (``docs/internals/calls.md``)."""
