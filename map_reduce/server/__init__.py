"""Assembles a node from the lower packages, and runs it.

This package runs in a node's own process (``serve.py``), or in the script for an embedded node
(``script_node.py``). Start with ``node.py``, then read ``components.py``. ``configs.py`` defines
the settings.
"""
