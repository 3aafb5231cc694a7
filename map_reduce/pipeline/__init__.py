"""Pipelines: steps such as filter, join and group, which mean what they mean on a list.

    collection.py ──▶ steps.py ──▶ planner.py ──▶ plan.py ──▶ runner.py ──▶ one job with stages
    the methods       a graph      fuses and cuts   frozen      submits         tasks/ in workers

Worker processes import this package for ``plan.py`` and ``tasks/``, so it imports nothing itself.
"""
