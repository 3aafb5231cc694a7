"""Runs a pipeline's joins in worker processes. Start with ``joins.py``."""
