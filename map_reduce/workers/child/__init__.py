"""Implements the main loops of a worker process and of its fork server.

This package runs in those two kinds of process. Start with ``worker.py``, then read
``forkserver.py``.
"""
