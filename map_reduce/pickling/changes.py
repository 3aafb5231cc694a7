"""Encodes a script's changes to installed packages, and applies them in a worker process.

``shipping/monkeypatches.py`` finds the attributes that the script might have changed.

A *change* has one of four forms:

- a plain value: a number, a string, a bool or None;
- ``bytes``, which contain the pickle of any other object;
- a dict of changes to the picklable attributes of an object that cannot be pickled as a whole. For
  example, a cache with a lock gets the script's entries, but keeps the lock created on import;
- :data:`DELETED`.

An :class:`Assignment` wraps the change of an attribute that the script assigns explicitly.

The script cannot tell whether an attribute has changed, so it sends every attribute that its code
can assign. The worker keeps its own object if the two pickles are identical. Otherwise it updates
the object in place if possible, because functions, classes and other modules can refer to it too.
"""

from __future__ import annotations

import copyreg
import io
import pickle
import types
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

from map_reduce.errors import FunctionError
from map_reduce.pickling import cloudpickle_internals
from map_reduce.pickling.constants import PROTOCOL
from map_reduce.pickling.import_hooks import when_imported
from map_reduce.pickling.process_state import PROCESS
from map_reduce.util.user_warnings import warn

ModuleChanges = Mapping[str, Mapping[str, Any]]
"""The changed attributes of each module, by module name."""

_PLAIN_TYPES = frozenset((int, float, complex, str, bool, type(None)))


# Py_TPFLAGS_HEAPTYPE. The type of functions does not have this flag.
_DEFINED_IN_PYTHON = 1 << 9


DELETED = b""


DEPTH_MAX = 4
"""Maximum nesting depth at which an unpicklable object is sent attribute by attribute."""


class Assignment(NamedTuple):
    """An object that the script assigns. If a worker cannot get it, any use of it is an error.

    Attributes:
        change: the encoded object, or None if it could not be encoded.
        problem: the reason why the object could not be encoded in full.
        description: the result of ``unsent.describe_value``, if there is no change.
    """

    name: str
    change: bytes | dict[str, Any] | None
    problem: str
    description: object = None


def encode_change(value: Any, dumps: Callable[[Any], bytes], owners: tuple[Any, ...] = ()) -> Any:
    """Encode a value as a change, or return NotImplemented if no part of it can be sent.

    Args:
        owners: the chain of objects that contain ``value``. An attribute that refers back to one
            of them is omitted, because the import recreates that reference.

    Raises:
        FunctionError: ``dumps`` rejected the value as too large.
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
    """Return whether an object's entire state consists of its attributes."""
    kind = type(value)
    pickle_methods = ("__reduce__", "__reduce_ex__", "__getstate__", "__setstate__")
    return (
        kind.__flags__ & _DEFINED_IN_PYTHON != 0
        and not isinstance(value, type)
        and hasattr(value, "__dict__")
        and all(getattr(kind, name, None) is getattr(object, name, None) for name in pickle_methods)
        and not issubclass(kind, list | dict | set | tuple | BaseException)
    )


def apply(owner: Any, changes: Mapping[str, Any]) -> None:
    """Apply changes to the attributes of a module, class or instance."""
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
    """Apply a change to ``current``, and return the attribute's new value."""
    if isinstance(change, Assignment):
        return _assign(current, change)
    if isinstance(change, dict):
        if hasattr(current, "__dict__") or hasattr(current, "__slots__"):
            apply(current, change)
        return current
    if not isinstance(change, bytes):
        same = type(current) is type(change) and current == change
        return current if same else change
    if current is not NotImplemented and _matches_pickle(current, change):
        return current
    return _update_in_place(current, pickle.loads(change))


def _assign(current: Any, assignment: Assignment) -> Any:
    """Return the script's value for an attribute, or a placeholder that fails when it is used."""
    from map_reduce.pickling.unsent import UnsentValue, describe_value

    name, change, problem, description = assignment
    if type(current) is UnsentValue:
        current = NotImplemented
    if change is None:
        if describe_value(current) == description:
            # The script may have skipped the assignment, or assigned an equivalent object.
            warn(f"{name} {problem}, so workers use the value from the import", of_process=True)
            return current
    elif isinstance(change, bytes) or not (current is None or current is NotImplemented):
        try:
            return _apply_to_value(current, change)
        except MemoryError:
            raise
        except Exception as error:  # noqa: BLE001  it may need a package that only the script has
            problem = f"cannot be loaded on a node ({type(error).__name__}: {error})"
    return UnsentValue(name, f"it {problem}", "Assign it at the top level of one of your modules")


def _update_in_place(current: Any, value: Any) -> Any:
    """Copy the contents of ``value`` into ``current`` and return it, or else return ``value``."""
    if type(current) is not type(value) or current is value:
        return value
    if type(current) in (list, bytearray):
        current[:] = value
    elif isinstance(current, dict | set | deque) and type(current).__module__ in (
        "builtins",
        "collections",
    ):
        current.clear()
        if isinstance(current, deque):
            current.extend(value)
        else:
            current.update(value)
    elif has_plain_state(current) and not copyreg._slotnames(type(current)):  # type: ignore[attr-defined]
        vars(current).clear()
        vars(current).update(vars(value))
    else:
        return value
    return current


class _PickleMismatch(Exception):
    """Raised when a pickle differs from the expected bytes."""


class _ComparingFile(io.RawIOBase):
    """A write-only file that raises as soon as its data differs from the expected bytes."""

    def __init__(self, expected: bytes) -> None:
        self._remaining = memoryview(expected)

    def write(self, data: Any) -> int:
        # Pickle passes large arrays as buffers instead of bytes.
        data = memoryview(data).cast("B")
        size = len(data)
        if self._remaining[:size] != data:
            raise _PickleMismatch
        self._remaining = self._remaining[size:]
        return size

    def is_complete(self) -> bool:
        return not self._remaining


def _matches_pickle(value: Any, expected: bytes) -> bool:
    from map_reduce.pickling import pickler

    file = _ComparingFile(expected)
    try:
        pickler.Pickler(file, protocol=PROTOCOL).dump(value)
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001  the pickles differ, or a user's __reduce__ raises an error
        return False
    return file.is_complete()


def patch_installed_modules(changed: ModuleChanges) -> None:
    """Apply the changes for each installed module as soon as that module is imported."""
    # Import cloudpickle first. Unpickling a change can require it, and it imports some of the
    # modules that are being changed.
    if changed:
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
