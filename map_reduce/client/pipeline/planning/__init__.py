"""Compiles the steps of a pipeline into a plan.

This package runs in the script. Start with ``compiler.py``, which runs all passes in order.
``planner.py`` fuses steps into stages. ``docs/internals/planner.md`` describes what the passes can
prove.
"""
