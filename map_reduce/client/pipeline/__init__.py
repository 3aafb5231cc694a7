"""Implements pipelines: steps such as filter, join and group, with the same meaning as on a list.

This package runs in the script. Start with ``pipeline.py``::

    pipeline.py ──▶ steps.py ──▶ planning/ ──▶ a plan ──▶ runner.py ──▶ one job with stages
    the methods     a graph      compiles      frozen     submits

The plan, and the code that executes it in worker processes, are in ``execution/pipeline/``.
"""
