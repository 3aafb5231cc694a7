"""Turns the data that a user passes into splits.

This package runs in the script. Start with ``describe.py``. A path passes through these steps in
order::

    describe.py ──▶ discovery/ ──▶ inference/ ──▶ splitter.py ──▶ files/ ──▶ splits
    files or        which          in which       one job's       split
    items?          files?         format?        inputs          boundaries

If a job selects columns by name, ``inference/`` first turns bare paths into a table, such as
``Csv(…)``. That table then passes through the same steps.

- ``kinds.py`` defines the descriptions that these steps pass on.
- ``dataset.py`` defines the inputs that are stored in the DHT.
- ``items/`` splits lists and iterators.
- ``stable/`` splits files and items for a job with a cache.
- ``sampling/`` takes samples for cost estimates and for sorting.
"""

from map_reduce.client.inputs.dataset import Dataset

__all__ = ["Dataset"]
