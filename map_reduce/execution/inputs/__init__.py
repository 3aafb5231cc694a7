"""Reads a split's records, and feeds them to the map loop.

This package runs in worker processes. Start with ``batch_reader.py``, then read ``cursor.py``.
"""
