"""Runs the master of each job, and replaces a master that has failed.

This package runs on nodes. Start with ``master.py``, which drives the scheduler in
``scheduling/jobs/``. ``registry.py`` creates the masters, and ``watcher.py`` takes jobs over
(``docs/internals/takeover.md``).
"""
