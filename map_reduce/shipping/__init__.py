"""Serializes the script's code and state into a code bundle for the workers.

This package runs in the script. Start with ``bundle.py``. Workers load the bundle with
``pickling/``.

The rules for sending state are frozen, both for the user's modules (``module_state.py``) and for
changes to installed packages (``monkeypatches.py``). A new case gets a clear error or an argument,
not another rule. Decision 0005 explains why.
"""
