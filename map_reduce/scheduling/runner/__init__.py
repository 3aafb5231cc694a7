"""Implements the task runner, which runs the attempts that masters send to a node.

This package runs on nodes. Start with ``runner.py``. ``fetch.py`` and ``shuffle.py`` fetch an
attempt's input, and ``reporter.py`` reports its outcome to the master.
"""
