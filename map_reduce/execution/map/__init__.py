"""Calls the user's map function and collects its pairs.

This package runs in worker processes. Start with ``task.py``. ``mapper.py`` has the map loop, and
``collectors/`` buffers the pairs.
"""
