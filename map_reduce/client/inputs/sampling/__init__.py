"""Samples an input, to estimate a job's cost or to choose key ranges for sorting.

This package runs in the script. Start with ``costs.py`` or ``key_ranges.py``.
"""
