"""Manages the processes in which user code runs.

``pool/`` runs on the node, ``child/`` runs in the worker processes, and both sides use the other
modules. Start with ``pool/pool.py``. The code that executes an attempt is in ``execution/``.
"""
