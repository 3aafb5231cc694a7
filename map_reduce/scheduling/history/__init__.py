"""Records finished jobs.

Every node runs this package, and keeps its own copy of the history. Start with ``store.py``.
``gossip.py`` fetches the entries that a node has missed.
"""
