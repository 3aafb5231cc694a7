"""Decodes text, and splits it into lines or multi-line records.

Workers use this package to read splits, and the script uses it to sample files. Start with
``lines.py``.
"""
