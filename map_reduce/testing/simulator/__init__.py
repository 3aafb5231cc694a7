"""Runs jobs on a simulated cluster, in virtual time."""
