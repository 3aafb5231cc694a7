"""Reports progress, warnings and errors to the user.

This package runs in the script and in commands. Start with ``progress_bar.py`` for progress, or
with ``failures.py`` for the exceptions that the script raises.
"""
