"""Skips bad records in a worker process."""
