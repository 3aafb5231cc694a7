"""Implements ``Pool``, the executor and the joblib backend."""
