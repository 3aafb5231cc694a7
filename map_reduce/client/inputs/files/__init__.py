"""Divides files into splits.

This package runs in the script. Start with ``text_splits.py``. ``small_files.py`` groups small
files, and ``upload_policy.py`` decides which files the script uploads.
"""
