"""Cuts an input for the cache: into splits that a later run makes again and recognises."""
