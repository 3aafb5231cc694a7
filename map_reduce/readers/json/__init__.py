"""Reads JSON lines and JSON arrays."""
