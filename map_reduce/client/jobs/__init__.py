"""Submits jobs and monitors them until they finish.

This package runs in the script. Start with ``launch.py``. ``submission.py`` submits a job,
``monitor.py`` follows its state, and ``handle.py`` gives the user its results.
"""
