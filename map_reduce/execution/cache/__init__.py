"""Runs the map attempts of jobs with a cache (``docs/internals/cache.md``)."""
