"""Manages the processes in which user code runs.

``pool/`` is the node's side; start with ``pool/pool.py``. ``child/`` runs in the processes, and the
modules beside them are used by both sides. The package ``execution`` does the work of an attempt.
"""
