"""Stores the answers of managed calls in the cache, and finds them by the digests of their items.

``docs/internals/cache.md`` describes the design.
"""
