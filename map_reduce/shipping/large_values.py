"""Separates large values from a ``Pool``'s code bundles, so that its functions can share them.

A pool has one bundle per function, and sends identical buffers only once
(``client/executors/pool_pickling.py``). An array's memory is already a buffer. A large global of
the script that consists of built-in types is turned into a buffer by pickling it separately.

Separate pickles cannot share objects. If such a global shares an object with anything else in the
bundle, the bundle is therefore rebuilt as a single pickle.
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
"""Minimum pickled size at which a global variable is separated from the bundle."""

_CONTAINERS = frozenset(
    (list, tuple, set, frozenset, dict, bytearray, deque, defaultdict, Counter, OrderedDict)
)

_PLAIN_TYPES = _CONTAINERS | {str, bytes, int, float}


@dataclass
class SeparateBuffers:
    """Collects a bundle's out-of-band buffers, which would otherwise be appended to its pickle.

    Attributes:
        first: index of the first buffer of the outer pickle; see ``buffers.pack``.
        pickles: the buffers that contain pickled global variables.
    """

    buffers: Sequence[memoryview] = ()
    first: int = 0
    pickles: Sequence[bytes] = ()


class _BuiltinTypesPickler(pickle.Pickler):
    """A pickler for plain data only. It rejects functions, classes and other custom objects."""

    def reducer_override(self, value: Any) -> Any:
        if type(value) in _CONTAINERS or (type(value) is type and value in _PLAIN_TYPES):
            return NotImplemented
        raise pickle.PicklingError("not plain data")


def pickle_large_global(value: Any, file: io.BytesIO) -> bytes | None:
    """Pickle a large value that consists only of built-in types. Return None for other values."""
    try:
        _BuiltinTypesPickler(file, PROTOCOL).dump(value)
    except (pickle.PicklingError, RecursionError):
        return None
    return file.getvalue() if file.tell() >= GLOBAL_BYTES_MIN else None


def iter_objects(value: Any) -> Iterator[Any]:
    """Yield the objects within plain data whose identity pickle preserves.

    The same string can be yielded more than once.
    """
    visited: set[int] = set()
    level = [value]
    while level:
        containers = []
        for part in level:
            kind = type(part)
            if kind is str or kind is bytes:
                # Strings of at most one character are singletons in every process, as is the empty
                # tuple.
                if len(part) > 1:
                    yield part
            elif kind in _CONTAINERS and (part or kind is not tuple) and id(part) not in visited:
                visited.add(id(part))
                containers.append(part)
        yield from containers
        level = gc.get_referents(*containers)
        # The garbage collector omits the keys of a dict if they are all strings.
        level += chain.from_iterable(part for part in containers if isinstance(part, dict))
