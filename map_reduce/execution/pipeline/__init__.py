"""Executes the plan of a pipeline in worker processes.

Start with ``plan/plan.py``, then read ``pipeline_program.py``, ``program.py`` and
``operations/fusion.py``.
"""
