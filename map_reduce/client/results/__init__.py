"""Brings the results of a job to the script."""
