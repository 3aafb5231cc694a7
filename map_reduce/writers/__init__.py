"""Converts results to file formats and tables.

Both the workers and the script run this package. Start with ``formats.py``, which lists the
formats. ``columns.py`` defines how results are split into named columns.
"""
