"""Checks that a run can succeed before it starts."""
