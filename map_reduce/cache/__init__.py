"""Stores cache entries for later runs, in the user's cache folder or in the DHT.

Nodes and the script use this package. Start with ``store.py``, the interface that
``folder_store.py`` and ``ring_store.py`` implement. ``call_results/`` stores the results of single
calls. ``docs/internals/cache.md`` describes the design.
"""
