"""Cuts lists and iterators into splits."""
