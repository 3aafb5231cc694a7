"""Queries a cluster about its nodes, jobs and health.

This package runs in the script and in commands. Start with ``health.py``. ``job_poller.py``
requests a job's status, and ``outage.py`` decides how long to wait for nodes that do not respond.
"""
