"""Divides an input into reproducible splits, so that a later run finds them in the cache.

This package runs in the script. Start with ``contents.py``, which identifies a split by its
contents. ``file_splits.py`` and ``item_splits.py`` create the splits.
"""
