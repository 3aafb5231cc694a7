"""Faults and operations on rings of real containers."""
