"""Reads JSON lines and JSON arrays.

Workers use this package to read splits, and the script uses it to sample files. Start with
``rows.py``. ``array.py`` converts an array to one line per item.
"""
