"""Reads Parquet and Arrow files."""
