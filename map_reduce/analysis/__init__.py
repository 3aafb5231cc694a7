"""Reads the bytecode of users' functions, to find what they use and to prove what they cannot do.

The script and the workers use this package. Start with ``bytecode.py``, on which the proofs build.
Only this package imports :mod:`dis`, so it has all that depends on a Python version's instructions.
"""
