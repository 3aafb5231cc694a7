"""The suite of everyday jobs that ``scripts/benchmark`` runs; ``compare.py`` is its program."""
