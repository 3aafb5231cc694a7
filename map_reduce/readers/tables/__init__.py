"""Reads Parquet and Arrow files.

Workers use this package to read splits, and the script uses it to sample files. Start with
``files.py``, then read ``rows.py``.
"""
