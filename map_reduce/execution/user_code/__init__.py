"""Loads the user's functions, and wraps them in the form in which tasks call them.

This package runs in worker processes. Start with ``functions.py``.
"""
