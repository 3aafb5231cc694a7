"""Estimates the memory of a series of objects from samples, without pickling them."""

from __future__ import annotations

import gc
import sys
from types import BuiltinFunctionType, FunctionType, GetSetDescriptorType, ModuleType
from typing import Any

STRIDE_MAX = 127
"""It is a prime, so that the samples follow no usual period of an input."""

LARGE_BYTES = 16 << 10
"""After an object of this size, the very next one is measured too."""

PARTS_MAX, PARTS_OF_ONE_MAX = 32, 12
"""How many parts of an object are measured in all, and how many of a single container."""

TINY_BYTES = 100
"""A series of numbers or texts up to this size is not worth counting."""

_SCALARS = frozenset((int, float, str, bytes, bool, type(None)))
_DEFINITIONS = (type, ModuleType, FunctionType, BuiltinFunctionType)


class SizeMeter:
    """Adds up the sizes of objects that all stay alive, such as the items of a batch.

    What several objects share counts once, as in their pickle. The first object does not count,
    because it is not known yet how much of it the others share.

    Attributes:
        size_bytes: the estimate so far.
        stride: how many objects the next sample stands for. It is the last of them.
    """

    def __init__(self, stride_max: int = STRIDE_MAX) -> None:
        self.size_bytes = 0.0
        self.stride = 1
        self._stride_max = stride_max
        self._seen: set[int] = set()

    def add(self, sample: Any) -> None:
        """Count ``stride`` objects of this size, and choose the next stride."""
        is_tiny = type(sample) in _SCALARS and sample.__sizeof__() <= TINY_BYTES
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
        for part, weight in parts:  # the list grows meanwhile
            if id(part) in seen:
                continue
            seen.add(id(part))
            if type(part) in _SCALARS:
                total += weight * part.__sizeof__()
            elif not issubclass(type(part), _DEFINITIONS):
                total += weight * _count_own_bytes(part)
                if len(parts) < PARTS_MAX and (inner := gc.get_referents(part)):
                    some = inner[:: -(-len(inner) // PARTS_OF_ONE_MAX)]
                    parts += [(one, weight * len(inner) / len(some)) for one in some]
        return total


def _count_own_bytes(value: Any) -> int:
    """Ask only compiled code, since a ``__sizeof__`` in Python, as that of pandas, can be slow."""
    kind = type(value)
    try:
        if isinstance(getattr(kind, "nbytes", None), GetSetDescriptorType):  # such as an array
            return int(value.nbytes)
        return 0 if isinstance(kind.__sizeof__, FunctionType) else sys.getsizeof(value, 0)
    except Exception:  # noqa: BLE001  an object that cannot tell its size can still be sent
        return 0
