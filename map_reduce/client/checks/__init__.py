"""Checks that a run can succeed before it starts.

This package runs in the script. Start with ``function_check.py``, which tries the job's functions
on a node, and ``package_check.py``, which compares the script's packages with the nodes' packages.
"""
