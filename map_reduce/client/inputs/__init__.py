"""Turns the data that a user passes into splits."""

from map_reduce.client.inputs.dataset import Dataset
from map_reduce.pickling.legacy import serve_former_names

__all__ = ["Dataset"]


serve_former_names(__name__)
