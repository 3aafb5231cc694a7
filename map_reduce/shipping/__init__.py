"""Packs the script's code and state for workers."""
