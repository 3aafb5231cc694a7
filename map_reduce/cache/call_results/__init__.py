"""Stores call results in the cache, and finds them by the digests of their items.

Nodes and the script use this package. Start with ``file_format.py``, then read ``writer.py`` and
``reader.py``. ``docs/internals/cache.md`` describes the design.
"""
