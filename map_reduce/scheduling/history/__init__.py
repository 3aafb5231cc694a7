"""Remembers ended jobs, on every node."""
