"""Divides an input into splits that a later run reproduces, so that it finds them in the cache.

This package runs in the script. Start with ``contents.py``, which identifies a split by its
contents. ``file_splits.py`` and ``item_splits.py`` create the splits.
"""
