"""Benchmarks of rings of several nodes."""
