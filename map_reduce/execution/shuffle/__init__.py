"""Partitions, encodes and spills the key-value pairs that pass from map to reduce.

This package runs in worker processes. Start with ``segments.py``, which defines the format, then
read ``spill.py``. Nodes transfer the segments (``scheduling/runner/shuffle.py``).
"""
