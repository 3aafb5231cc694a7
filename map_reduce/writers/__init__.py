"""Converts results to the formats of files and tables."""
