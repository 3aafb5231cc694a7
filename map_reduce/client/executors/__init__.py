"""Implements ``Pool``, the executor and the joblib backend on top of loops.

This package runs in the script. Start with ``executor.py`` or ``pool.py``. Both pass their calls to
``dispatch.py``, which adds them to a loop as its items.
"""
