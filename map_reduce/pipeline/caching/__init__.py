"""Finds in the cache what earlier runs of a pipeline have done (``docs/design/cache.md``)."""
