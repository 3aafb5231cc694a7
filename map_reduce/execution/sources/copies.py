"""Copies records inside this process, provided that a copy cannot differ from its original.

Whether a record is copied can depend on timing, so a copy must not change a result. Some classes
drop state when they are pickled, such as an ORM object's session or a molecule's properties. So a
class that defines its own pickling is copied only if it belongs to a known package.
"""

from __future__ import annotations

import copyreg
import io
import pickle
import sys
from enum import Enum
from functools import cache, cached_property
from types import FunctionType
from typing import Any

from map_reduce.execution.shuffle.values_in_use import (
    Objects,
    find_indices_containing,
    find_mutable_objects,
    has_mutable_values,
)
from map_reduce.pickling.markers import get_token

RECORD_BYTES_MAX = 4 << 20
"""Maximum size of a copied record of many objects. A larger one probably refers to its document."""

BUFFER_BYTES_MAX = 32 << 20
"""Maximum size of a copied record of few objects, such as a video frame."""

BUFFER_OBJECTS_MAX = 1000

_KNOWN_PACKAGES = sys.stdlib_module_names | {
    *("numpy", "pandas", "polars", "pyarrow"),
    *("dateutil", "msgspec", "pydantic", "pytz"),
}
"""The packages whose classes keep their whole state in a pickle."""

_PICKLING_METHODS = frozenset(("__reduce__", "__reduce_ex__", "__getstate__", "__setstate__"))

_shared_objects: dict[int, Any] = {}
"""The classes, functions and sentinels that copies share with their originals, by id."""


def _find_shared_object(key: int) -> Any:
    return _shared_objects[key]


class RecordPickler:
    """Pickles records for ``pickle.loads`` in this process.

    Attributes:
        problem: why the last record that could not be pickled was rejected.
    """

    def __init__(self) -> None:
        self.problem = ""
        self._buffer = io.BytesIO()
        self._pickler = _FaithfulPickler(self._buffer, pickle.HIGHEST_PROTOCOL)

    def dump(self, record: Any) -> bytes | None:
        """Return a record's pickle, or None if it cannot be copied faithfully."""
        try:
            self._pickler.dump(record)
        except MemoryError:
            raise
        except Exception as error:  # noqa: BLE001  pickling raises many kinds of errors
            self.problem = str(error)
            return None
        else:
            return self._buffer.getvalue()
        finally:
            self._pickler.clear_memo()
            self._buffer.seek(0)
            self._buffer.truncate()

    def copy(self, item: Any, record: Any) -> Any:
        """Return a copy of an item that was made from a record, or the item if that fails."""
        if type(item) is not dict and not has_mutable_values([item]):
            return item
        # Creating a pickler takes longer than copying a small record.
        data = self.dump(item) if item is record else None
        if data is not None and len(data) <= RECORD_BYTES_MAX:
            return _load(data, item)
        return _copy_item(item, record)


def _load(data: bytes, original: Any) -> Any:
    try:
        return pickle.loads(data)
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001  unpickling raises many kinds of errors
        return original


def _copy_item(item: Any, record: Any) -> Any:
    buffer = io.BytesIO()
    pickler = _ItemPickler(buffer, item, record)
    try:
        pickler.dump(item)
        size_bytes = buffer.tell()
        is_document = size_bytes > RECORD_BYTES_MAX and pickler.has_many_objects()
        if is_document or size_bytes > BUFFER_BYTES_MAX:
            return item
        return pickle.loads(buffer.getvalue())
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001  pickling raises many kinds of errors
        return item
    finally:
        for key in pickler.borrowed:
            del _shared_objects[key]


class _FaithfulPickler(pickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        if value is _find_shared_object:
            return NotImplemented
        if _is_shared(value):
            _shared_objects[id(value)] = value
            return _find_shared_object, (id(value),)
        kind: Any = type(value)
        if not _is_copyable(kind):
            raise pickle.PicklingError(
                f"a copy of {kind.__name__!r} could differ from the original"
            )
        return NotImplemented


class _ItemPickler(_FaithfulPickler):
    """Keeps the identity of the objects that the steps have added to a record, such as a model.

    Attributes:
        borrowed: the ids that the pickle needs in ``_shared_objects`` until it has been loaded.
    """

    def __init__(self, file: io.BytesIO, item: Any, record: Any) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self.borrowed: list[int] = []
        self._record = record
        self._has_additions = item is not record

    @cached_property
    def _record_objects(self) -> Objects:
        return find_mutable_objects([self._record])

    def has_many_objects(self) -> bool:
        return len(self.memo.copy()) > BUFFER_OBJECTS_MAX

    def reducer_override(self, value: Any) -> Any:
        if not (self._has_additions and self._is_addition(value)):
            return super().reducer_override(value)
        if id(value) not in _shared_objects:
            _shared_objects[id(value)] = value
            self.borrowed.append(id(value))
        return _find_shared_object, (id(value),)

    def _is_addition(self, value: Any) -> bool:
        kind: Any = type(value)
        if _is_shared(value) or (kind.__eq__ is not object.__eq__ and _is_copyable(kind)):
            return False
        return not find_indices_containing(self._record_objects, [value])


def _is_shared(value: Any) -> bool:
    # A reader can create a closure for each record, and those must not accumulate.
    if type(value) is FunctionType:
        return "<" not in value.__qualname__
    return isinstance(value, type | Enum) or get_token(value) is not None


@cache
def _is_copyable(kind: type) -> bool:
    # These stand for something outside the object: a position, a resource, an identity or a file.
    is_handle = hasattr(kind, "__next__") or hasattr(kind, "__del__")
    if is_handle or kind is object or kind.__name__ == "memmap":
        return False
    others = [base for base in kind.__mro__ if not _is_known(base)]
    return not any(map(_has_own_pickling, others))


def _is_known(kind: type) -> bool:
    return str(kind.__module__).partition(".")[0] in _KNOWN_PACKAGES


def _has_own_pickling(kind: type) -> bool:
    # A frozen dataclass with slots gets its methods from the standard library.
    methods = (vars(kind)[name] for name in _PICKLING_METHODS.intersection(vars(kind)))
    has_methods = any(getattr(method, "__module__", None) != "dataclasses" for method in methods)
    return has_methods or kind in copyreg.dispatch_table
