"""Turns the items of a pipeline's task into the files of ``save``, in worker processes.

Start with ``partitions.py``. The writers for each format are in ``execution/outputs/``.
"""
