"""The contenders of ``speed/corpus``. Those of one job call the same functions for each record."""
