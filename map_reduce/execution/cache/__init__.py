"""Runs the map attempts of jobs with a cache (``docs/design/cache.md``)."""
