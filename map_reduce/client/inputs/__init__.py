"""Turns the data that a user passes into splits.

A path goes one way::

    describe ──▶ discovery/ ─▶ inference/  ──▶ splitter ──▶ files/ ──▶ splits, for ``readers``
    files or     which        how are they     one job's    where are
    items?       files?       to be read?      inputs       they cut?

If a job asks for columns by name, ``inference/`` first turns bare paths into a table, such as
``Csv(…)``. That table then goes the same way.

- ``kinds`` has the descriptions that these steps pass on, and ``dataset`` the inputs in the ring.
- ``items/`` cuts lists and iterators.
- ``stable/`` cuts files and items for a job with a cache.
- ``sampling/`` takes samples, to estimate costs and to sort.
"""

from map_reduce._legacy import serve_former_names
from map_reduce.client.inputs.dataset import Dataset

__all__ = ["Dataset"]


serve_former_names(__name__)
