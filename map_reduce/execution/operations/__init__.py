"""Chains operations on items, such as map and filter, without depending on a pipeline's plan.

This package runs in worker processes. Start with ``fusion.py``. ``execution/pipeline/`` builds the
chains, and ``execution/skipping/`` runs them in sections (``record_steps.py``).
"""
