"""Encodes, partitions and spills the pairs between map and reduce.

This package runs in worker processes. Start with ``segments.py``, which defines the format, then
read ``spill.py``. Nodes transfer the segments (``scheduling/runner/shuffle.py``).
"""
