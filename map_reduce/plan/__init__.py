"""The values that describe a pipeline's work, which is all that the script and the workers share.

The script builds a plan (``client/pipeline/planning/``), and the workers execute it
(``execution/pipeline/``). Start with ``plan.py``.
"""
