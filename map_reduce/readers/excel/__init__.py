"""Reads Excel workbooks.

Workers use this package to read splits, and the script uses it to sample files. Start with
``workbooks.py``, then read ``sheet_rows.py``.
"""
