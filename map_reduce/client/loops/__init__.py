"""Runs one function over many items, for ``server.map``, the executor and the joblib backend."""
