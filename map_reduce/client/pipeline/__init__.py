"""Pipelines: steps such as filter, join and group, which mean what they mean on a list.

    collection.py ──▶ steps.py ──▶ planner.py ──▶ a plan ──▶ runner.py ──▶ one job with stages
    the methods       a graph      fuses and cuts   frozen     submits

The plan, and all that carries it out in worker processes, is in ``execution/pipeline/``.
"""
