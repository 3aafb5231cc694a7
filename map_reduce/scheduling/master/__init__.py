"""Runs the master of each job, and replaces a master that is lost."""
