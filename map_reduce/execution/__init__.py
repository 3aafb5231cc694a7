"""Runs one attempt at a task inside a worker process: bytes in, bytes out."""
