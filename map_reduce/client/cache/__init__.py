"""Finds out, before a job is submitted, which of its work the cache already has."""
