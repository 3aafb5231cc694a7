"""Packs the script's code and state for workers.

The rules for sending state are frozen: those for the user's modules (``module_state.py``) and those
for changes of installed packages (``monkeypatches.py``). A new case gets a clear error or an
argument, not another rule. Decision 0005 says why.
"""
