"""Helpers that know nothing about jobs or the ring.

Every process uses this package. Its modules are mostly independent, so start with the one that you
need. ``native.py`` loads the C extension, and ``bytecode.py`` is the only reader of bytecode.
"""
