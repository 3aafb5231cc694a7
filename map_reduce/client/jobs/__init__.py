"""Submits jobs and follows them until they finish."""
