"""Separates large values from the code bundles of a ``Pool``, so that its functions can share them.

A pool has one bundle for each function, and sends identical buffers only once
(``client/executors/pool_pickling.py``). The memory of an array is a buffer already. A large global
of the script that consists of built-in types becomes one by being pickled separately.

Separate pickles cannot refer to the same object. If such a global shares an object with anything
else in the bundle, the bundle is therefore built again as a single pickle.
"""

from __future__ import annotations

import gc
import io
import pickle
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any

from map_reduce.pickling.constants import PROTOCOL

GLOBAL_BYTES_MIN = 1 << 20
"""A global with a smaller pickle stays in the bundle."""

_CONTAINERS = frozenset(
    (list, tuple, set, frozenset, dict, bytearray, deque, defaultdict, Counter, OrderedDict)
)

_PLAIN_TYPES = _CONTAINERS | {str, bytes, int, float}


@dataclass
class SeparateBuffers:
    """Receives the buffers of a bundle, which are otherwise appended to its pickle.

    Attributes:
        first: as in ``buffers.pack``.
        pickles: the buffers that are pickled globals.
    """

    buffers: Sequence[memoryview] = ()
    first: int = 0
    pickles: Sequence[bytes] = ()


class _BuiltinTypesPickler(pickle.Pickler):
    """Rejects every object that a bundle would have to inspect, such as a function or a class."""

    def reducer_override(self, value: Any) -> Any:
        if type(value) in _CONTAINERS or (type(value) is type and value in _PLAIN_TYPES):
            return NotImplemented
        raise pickle.PicklingError("not plain data")


def pickle_large_global(value: Any, file: io.BytesIO) -> bytes | None:
    """Return the pickle of a large value that consists of built-in types; None for other values."""
    try:
        _BuiltinTypesPickler(file, PROTOCOL).dump(value)
    except (pickle.PicklingError, RecursionError):
        return None
    return file.getvalue() if file.tell() >= GLOBAL_BYTES_MIN else None


def iter_objects(value: Any) -> Iterator[Any]:
    """Yield the objects in such a value whose identity pickle preserves. Strings can repeat."""
    visited: set[int] = set()
    level = [value]
    while level:
        containers = []
        for part in level:
            kind = type(part)
            if kind is str or kind is bytes:
                # Shorter strings are singletons in every process, and so is the empty tuple.
                if len(part) > 1:
                    yield part
            elif kind in _CONTAINERS and (part or kind is not tuple) and id(part) not in visited:
                visited.add(id(part))
                containers.append(part)
        yield from containers
        level = gc.get_referents(*containers)
        # The garbage collector omits the keys of a dict if they are all strings.
        level += chain.from_iterable(part for part in containers if isinstance(part, dict))
