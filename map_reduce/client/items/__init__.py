"""Runs one function over many items: ``server.map``, the executor, and the backend for joblib."""
