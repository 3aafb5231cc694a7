"""Runs user code in worker processes, and handles user data there.

Start with ``workers/pool/pool.py``, which manages the processes. In a process, ``execution/attempt.py`` runs an attempt
with ``execution/map/mapper.py``. ``execution/shuffle/keys.py`` explains how keys are compared.
"""
