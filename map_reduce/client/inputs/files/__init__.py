"""Cuts files into splits."""
