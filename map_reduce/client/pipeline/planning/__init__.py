"""Compiles the steps of a pipeline into a plan."""
