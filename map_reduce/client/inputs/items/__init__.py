"""Divides lists and iterators into splits.

This package runs in the script. Start with ``chunking.py``.
"""
