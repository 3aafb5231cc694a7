"""Classifies and describes the problems that occur in user code.

This package runs in worker processes. Start with ``error_causes.py``. ``execution/failures.py``
builds the failure reports from these parts.
"""
