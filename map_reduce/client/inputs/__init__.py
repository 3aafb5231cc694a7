"""Turns the data that a user passes into splits."""

from map_reduce.client.inputs.dataset import Dataset

__all__ = ["Dataset"]
