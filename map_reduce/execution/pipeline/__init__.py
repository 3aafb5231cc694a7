"""Executes the plan of a pipeline in worker processes.

Start with ``plan/plan.py``, then read ``program.py`` and ``operations/fusion.py``.
"""
