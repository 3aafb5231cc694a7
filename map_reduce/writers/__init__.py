"""Converts results to file formats and tables.

Workers and the script both run this package. Start with ``formats.py``, which lists the formats.
``columns.py`` divides results into named cells.
"""
