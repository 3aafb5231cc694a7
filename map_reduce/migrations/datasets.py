"""Recognizes the datasets that releases up to 0.3.0 stored.

Only the memory of the storing program had the list of such a dataset's blocks, so no other program
has ever been able to read it. It must still be recognized, or it would be read as an empty result.
"""

from __future__ import annotations

from map_reduce.messages import JobSpec

_MODULES = (b"map_reduce.client.dataset", b"map_reduce.client.inputs")
"""The starts of the names of the modules in which these releases defined ``no_map``."""


def is_unlisted_dataset(spec: JobSpec) -> bool:
    """Return whether a job whose pickled functions mention ``no_map`` is such a dataset."""
    return not spec.splits and any(module in spec.functions.inline for module in _MODULES)
