"""Pickles the input items that the script sends to jobs, and unpickles their results.

Items and results may be read by jobs and programs that do not have the user's modules, so their
classes are sent by value (``map_reduce/pickling``).

A class that is sent by value has the same identifier in every process. Returned instances therefore
belong to the client's original class (:func:`unpickle`), and ``isinstance`` and ``is`` work as
expected.
"""

from __future__ import annotations

import functools
import io
import pickle
from collections.abc import Iterator, Sequence
from typing import Any, BinaryIO

from map_reduce.errors import InputTypeError, shown
from map_reduce.pickling import aliases, classes, cloudpickle_internals, markers, rebuild
from map_reduce.pickling.constants import PROTOCOL
from map_reduce.pickling.pickler import DataPickler, ValuePickler, dump_bytes
from map_reduce.readers.frames import DataFrameRows
from map_reduce.util.native import compiled

_CLASS_FACTORIES = (
    classes.make_class,
    classes.make_by_package,
    classes.make_enum,
    rebuild.make_struct,
)


class _MarkingPickler(ValuePickler):
    """A pickler that pickles by value but preserves the identity of markers (sentinel objects).

    Markers with mutable attributes are copied, because the functions run in this process and must
    not modify the script's objects.
    """

    def __init__(self, file: Any, protocol: int = PROTOCOL) -> None:
        super().__init__(file, protocol)
        self._markers = markers.MarkerRegistrar()

    def reducer_override(self, value: Any) -> Any:
        if markers.has_containers(value):
            return NotImplemented
        self._markers.register_if_marker(value)
        return super().reducer_override(value)


def pickle_by_value(value: Any) -> bytes:
    """Pickle all user-defined objects by value, for functions that run in this process."""
    return dump_bytes(value, _MarkingPickler)


def _pickle_data(value: Any) -> bytes:
    return dump_bytes(value, DataPickler)


def pickle_items(items: Sequence[Any], first_index: int = 0, keyed: bool = False) -> bytes:
    """Pickle a list of items or, if ``keyed`` is true, of (key, value) pairs.

    ``first_index`` is the index of the first item, and is used in error messages.

    Raises:
        InputTypeError: an item cannot be pickled. The message gives its index or key, and names the
            offending object.
    """
    try:
        if isinstance(items, DataFrameRows):
            return _pickle_data(items)
        plain = list(items)
        data = None if compiled is None else compiled.Pairs().dumped(plain)
        return _pickle_data(plain) if data is None else data
    except MemoryError:
        raise
    except Exception as error:  # a user's __reduce__ can raise anything
        from map_reduce.shipping.unpicklable import find_unpicklable, hint_for_item

        for where, part in _labelled_parts(items, first_index, keyed):
            explanation = find_unpicklable(part, _pickle_data)
            if explanation is not None:
                raise InputTypeError(
                    f"{where} cannot be sent to workers: {explanation} "
                    + hint_for_item(explanation)
                ) from error
        raise InputTypeError(f"the items cannot be pickled: {error}") from error


def unpickle(data: bytes) -> Any:
    """Unpickle results, reusing the classes that already exist in this process.

    Class definitions that originated here are recognised, and the existing classes are left
    unchanged. ``pickle.loads`` would overwrite their attributes with the copy's.

    Raises:
        Exception: any exception that the user's unpickling code raises.
    """
    return unpickle_next(io.BytesIO(data))


def unpickle_next(file: BinaryIO, replaced: tuple[Any, Any] | None = None) -> Any:
    """Load a file's next pickle, like :func:`unpickle`. Raise EOFError if there is none.

    ``replaced`` is a pair of a function that the pickle may refer to and a substitute to call
    instead.
    """
    return _ClassPreservingUnpickler(file, replaced).load()


def _labelled_parts(
    items: Sequence[Any], first_index: int, keyed: bool
) -> Iterator[tuple[str, Any]]:
    for index, item in enumerate(items, first_index):
        if keyed:
            key, value = item
            yield f"the key {shown(key)}", key
            yield f"the value of key {shown(key)}", value
        else:
            yield f"item {index}", item


class _ClassPreservingUnpickler(pickle.Unpickler):
    """An unpickler that reuses this process's existing classes without modifying them.

    ``find_class`` must not return a bound method. The garbage collector cannot see an unpickler's
    memo, so that cycle would keep all unpickled objects, and the script's globals, alive forever.
    """

    def __init__(self, file: BinaryIO, replaced: tuple[Any, Any] | None = None) -> None:
        super().__init__(file)
        self._replaced = replaced
        self._known: set[type] = set()

    def find_class(self, module: str, name: str) -> Any:
        target = super().find_class(module, name)
        if self._replaced and target is self._replaced[0]:
            return self._replaced[1]
        if target is rebuild.find_or_define:
            return functools.partial(target, load=unpickle)
        if target in _CLASS_FACTORIES or name in ("_make_skeleton_class", "_make_skeleton_enum"):
            return functools.partial(_get_or_create_class, self._known, target)
        if target in (rebuild.begin_class, rebuild.fill_class) or name == "_class_setstate":
            return functools.partial(_fill_class, self._known, target)
        return target


def _get_or_create_class(reused: set[type], make: Any, *arguments: Any) -> type:
    known: type | None = cloudpickle_internals.find_tracked(aliases.resolve(arguments[-2]))
    if known is None:
        return make(*arguments)  # type: ignore[no-any-return]
    # Reuse the class, because a duplicate would register itself with its installed base classes.
    reused.add(known)
    return known


def _fill_class(reused: set[type], fill: Any, cls: type, state: Any) -> type:
    if cls not in reused:
        fill(cls, state)
    return cls
