"""Writes a task's results, as pickles or in the file formats of ``save``.

This package runs in worker processes, and in a script that saves results. Start with
``result_writer.py``.
"""
