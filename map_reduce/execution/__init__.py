"""Runs one attempt at a task: reads its input, calls user code, and writes its output.

This package runs in worker processes, or in the script in inline mode. Start with ``attempt.py``.
``map/``, ``shuffle/`` and ``reduce/`` are the phases of a job. ``pipeline/`` and ``loops/`` adapt
them to pipelines and loops, and ``cache/``, ``calls/`` and ``skipping/`` add the cache, call limits
and the skipping of bad records. The other folders contain the code that these share.
``docs/architecture.md`` lists the layers.
"""
