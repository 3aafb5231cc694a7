"""General-purpose helpers that know nothing about jobs or the ring.

The script, nodes and workers all use this package. Its modules are mostly independent, so start
with the one that you need. ``native.py`` loads the C extension.
"""
