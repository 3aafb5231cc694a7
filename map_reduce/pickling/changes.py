"""Encodes a script's changes to installed packages, and applies them in a worker process.

``shipping/monkeypatches.py`` finds the places that the script can have changed.

A *change* is one of four things: a plain value (a number, a text, True, None); ``bytes``, the
pickle of any other object; for an object that does not pickle as a whole, a dict with the changes
of those attributes that do; or :data:`DELETED`. So of a cache with a lock, the entries are sent,
and the lock is the one that the import has made.

The script cannot know whether something has changed, so it sends every place that its code can set.
Here, an object whose pickle is equal, byte by byte, stays. Other objects are changed in place if
possible, because functions, classes and other modules can refer to them, too.
"""

from __future__ import annotations

import copyreg
import io
import pickle
import types
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from map_reduce.errors import FunctionError
from map_reduce.pickling import cloudpickle_internals
from map_reduce.pickling.constants import PROTOCOL
from map_reduce.pickling.import_hooks import when_imported
from map_reduce.pickling.process_state import PROCESS
from map_reduce.util.user_warnings import warn

_PLAIN_TYPES = frozenset((int, float, complex, str, bool, type(None)))


_DEFINED_IN_PYTHON = 1 << 9  # Py_TPFLAGS_HEAPTYPE; this excludes functions


DELETED = b""


DEPTH_MAX = 4
"""Greatest depth at which attributes of attributes are sent one by one."""


def encode_change(value: Any, dumps: Callable[[Any], bytes], owners: tuple[Any, ...] = ()) -> Any:
    """Return the change for a value; NotImplemented if no part of it can be sent.

    Args:
        owners: the objects whose attributes led here. If an attribute refers back to one of them,
            it does so after the import, too.

    Raises:
        FunctionError: ``dumps`` found it too large.
    """
    if type(value) in _PLAIN_TYPES:
        return value
    try:
        return dumps(value)
    except (MemoryError, FunctionError):
        raise
    except Exception:  # noqa: BLE001  a user's __reduce__ can raise anything
        if len(owners) == DEPTH_MAX or not has_plain_state(value):
            return NotImplemented
    owners = *owners, value
    parts = {
        name: encode_change(part, dumps, owners)
        for name, part in [*vars(value).items()]
        if not any(part is owner for owner in owners)
    }
    return {name: part for name, part in parts.items() if part is not NotImplemented}


def has_plain_state(value: Any) -> bool:
    """Whether an object consists only of its attributes."""
    kind = type(value)
    own = ("__reduce__", "__reduce_ex__", "__getstate__", "__setstate__")
    return (
        kind.__flags__ & _DEFINED_IN_PYTHON != 0
        and not isinstance(value, type)
        and hasattr(value, "__dict__")
        and all(getattr(kind, name, None) is getattr(object, name, None) for name in own)
        and not issubclass(kind, list | dict | set | tuple | BaseException)
    )


def apply(owner: Any, changes: Mapping[str, Any]) -> None:
    """Apply the changes to the attributes of a module, a class or an object."""
    for name, change in changes.items():
        current = getattr(owner, name, NotImplemented)
        if change == DELETED:
            if current is not NotImplemented:
                delattr(owner, name)
            continue
        if isinstance(change, dict) and (current is None or current is NotImplemented):
            warn(
                f"{getattr(owner, '__name__', type(owner).__name__)}.{name} does not have the "
                "script's value in the workers, because that value cannot be pickled",
                of_process=True,
            )
        value = _apply_to_value(current, change)
        if value is not current:
            if isinstance(owner, types.ModuleType):
                PROCESS.replaced.setdefault((owner.__name__, name), current)
            setattr(owner, name, value)


def _apply_to_value(current: Any, change: Any) -> Any:
    """Return the value that replaces ``current``."""
    if isinstance(change, dict):
        if hasattr(current, "__dict__") or hasattr(current, "__slots__"):
            apply(current, change)
        return current
    if not isinstance(change, bytes):
        same = type(current) is type(change) and current == change
        return current if same else change
    if current is not NotImplemented and _pickles_to(current, change):
        return current
    return _update_in_place(current, pickle.loads(change))


def _update_in_place(current: Any, value: Any) -> Any:
    """Return ``current`` with the contents of ``value``, or ``value`` if that is impossible."""
    if type(current) is not type(value) or current is value:
        return value
    if type(current) in (list, bytearray):
        current[:] = value
    elif isinstance(current, dict | set | deque) and type(current).__module__ in (
        "builtins",
        "collections",
    ):
        current.clear()
        current.extend(value) if isinstance(current, deque) else current.update(value)
    elif has_plain_state(current) and not copyreg._slotnames(type(current)):  # type: ignore[attr-defined]
        vars(current).clear()
        vars(current).update(vars(value))
    else:
        return value
    return current


class _PickleMismatch(Exception):
    """A pickle differs from the expected one."""


class _ComparingFile(io.RawIOBase):
    """A file that accepts only the expected bytes."""

    def __init__(self, expected: bytes) -> None:
        self._left = memoryview(expected)

    def write(self, data: Any) -> int:
        data = memoryview(data).cast("B")  # large arrays come as buffers
        size = len(data)
        if self._left[:size] != data:
            raise _PickleMismatch
        self._left = self._left[size:]
        return size

    def is_complete(self) -> bool:
        return not self._left


def _pickles_to(value: Any, expected: bytes) -> bool:
    from map_reduce.pickling import pickler

    file = _ComparingFile(expected)
    try:
        pickler.Pickler(file, protocol=PROTOCOL).dump(value)
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001  the pickles differ, or a user's __reduce__ raises an error
        return False
    return file.is_complete()


def change_installed(changed: Mapping[str, Mapping[str, Any]]) -> None:
    """Apply these changes to the modules of these names."""
    if changed:  # loading a change can need this module, which imports some that are changed
        cloudpickle_internals.load_cloudpickle()
    when_imported({name: partial(_apply_or_warn, changes) for name, changes in changed.items()})


def _apply_or_warn(changes: Mapping[str, Any], module: types.ModuleType) -> None:
    for name, change in changes.items():
        try:
            apply(module, {name: change})
        except MemoryError:
            raise
        except Exception as error:  # noqa: BLE001  it may need a package that only the script has
            warn(
                f"{module.__name__}.{name} does not have the script's value in the workers, "
                f"because a node cannot load the change: {type(error).__name__}: {error}",
                of_process=True,
            )
