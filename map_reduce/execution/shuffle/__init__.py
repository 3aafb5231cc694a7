"""Holds the pairs on their way from map to reduce."""
