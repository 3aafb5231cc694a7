"""Estimates the memory size of a series of objects by sampling, without pickling them."""

from __future__ import annotations

import gc
import sys
from types import BuiltinFunctionType, FunctionType, GetSetDescriptorType, ModuleType
from typing import Any

STRIDE_MAX = 127
"""Maximum interval between samples. It is prime, to avoid aliasing with periodic inputs."""

LARGE_BYTES = 16 << 10
"""Size above which an object counts as large, so that the very next object is sampled too."""

PARTS_MAX, PARTS_PER_CONTAINER_MAX = 32, 12
"""Limits on the referenced objects to measure: in total per sample, and per container."""

TINY_BYTES = 100
"""Size up to which numbers and strings are too small to be worth counting."""

SCALARS = frozenset((int, float, str, bytes, bool, type(None)))
DEFINITIONS = (type, ModuleType, FunctionType, BuiltinFunctionType)


class SizeMeter:
    """Estimates the total size of objects that stay alive together, such as the items of a batch.

    Data shared between objects is counted once, as it would be in their pickle. The first object is
    not counted, because it is not yet known how much of it the later objects share.

    Attributes:
        size_bytes: the current estimate.
        stride: the number of objects that the next sample represents. The sample is the last of
            them.
    """

    def __init__(self, stride_max: int = STRIDE_MAX) -> None:
        self.size_bytes = 0.0
        self.stride = 1
        self._stride_max = stride_max
        self._seen: set[int] = set()

    def add(self, sample: Any) -> None:
        """Add ``stride`` times the sample's size to the estimate, and choose the next stride."""
        is_tiny = type(sample) in SCALARS and sample.__sizeof__() <= TINY_BYTES
        if is_tiny and self.stride == self._stride_max:
            return
        weight = self.stride if self._seen else 0
        size_bytes = self._measure(sample)
        self.size_bytes += weight * size_bytes
        self.stride = 1 if size_bytes > LARGE_BYTES else min(2 * self.stride + 1, self._stride_max)

    def _measure(self, sample: Any) -> float:
        parts = [(sample, 1.0)]
        seen = self._seen
        total = 0.0
        # This is a breadth-first traversal: the loop appends to the list that it iterates over.
        for part, weight in parts:
            if id(part) in seen:
                continue
            seen.add(id(part))
            if type(part) in SCALARS:
                total += weight * part.__sizeof__()
            elif not issubclass(type(part), DEFINITIONS):
                total += weight * count_own_bytes(part)
                if len(parts) < PARTS_MAX and (inner := gc.get_referents(part)):
                    some = inner[:: -(-len(inner) // PARTS_PER_CONTAINER_MAX)]
                    parts += [(one, weight * len(inner) / len(some)) for one in some]
        return total


def count_own_bytes(value: Any) -> int:
    """Return an object's shallow size in bytes, or 0 if it cannot be determined cheaply.

    Only C implementations are called, because a ``__sizeof__`` written in Python, as in pandas, can
    be slow.
    """
    kind = type(value)
    try:
        # Arrays and similar types report the size of their buffer in an nbytes attribute.
        if isinstance(getattr(kind, "nbytes", None), GetSetDescriptorType):
            return int(value.nbytes)
        return 0 if isinstance(kind.__sizeof__, FunctionType) else sys.getsizeof(value, 0)
    except Exception:  # noqa: BLE001
        # An object that fails to report its size can still be sent.
        return 0
