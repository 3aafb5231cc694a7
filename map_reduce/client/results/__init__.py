"""Fetches a job's results, and saves them as files.

This package runs in the script. Start with ``fetch.py`` or ``save.py``. ``publishing.py`` commits
the files of a save atomically.
"""
