"""Asks a cluster about its nodes and jobs."""
