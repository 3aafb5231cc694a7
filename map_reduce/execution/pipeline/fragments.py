"""Lets a task pass stored items on without unpickling them.

Items are stored in pickles of whole lists. A task that only routes or copies them cuts each item's
bytes out of its pickle, as a *fragment* (``native/fragments.h``). A writer later splices the
fragments into an ordinary pickle, so user code and stored outputs never contain a fragment.

Items that have a set, or a part that later items share, are unpickled as usual. So are all items if
the C extension is missing.

Map outputs refer to ``Fragment`` by name.
"""

from __future__ import annotations

from typing import Any, BinaryIO

from map_reduce.errors import InputUnreadableError
from map_reduce.execution.shuffle.serialization import load
from map_reduce.pickling.type_rules import ATTRIBUTES, ELEMENTS, SLOTS, choose_ordinary_rule
from map_reduce.util.native import compiled


def load_stored(data: bytes | BinaryIO, imports: Any = None) -> Any:
    """Unpickle stored items. ``imports`` has the shared objects that fragments refer to."""
    return load(data, "the results of the job that is the input", InputUnreadableError, imports)


def _load_one(code: bytes, imports: Any) -> Any:
    """Unpickle a fragment that another node has created. Its code has no STOP opcode."""
    return load_stored(code + b".", imports)


Fragment = compiled.Fragment if compiled else _load_one


def read_fragments(file: BinaryIO) -> Any:
    """Read a file's next ``(keys, values)`` pickle, with the values as fragments if possible."""
    start = file.tell()
    if compiled and (lists := compiled.split_pickle(file, load_stored)):
        keys, values, (classes, functions) = lists
        # Custom pickling methods could give a different result if they ran less often.
        is_plain = all(map(_is_plain_class, classes)) and all(map(_is_plain_function, functions))
        return keys, values if is_plain else load_fragments(values)
    file.seek(start)
    return load_stored(file)


def load_fragments(values: list[Any]) -> list[Any]:
    """Return the values with their fragments unpickled, including those in joined pairs."""
    return compiled.load_fragments(values, load_stored) if compiled else values


def _is_plain_class(kind: Any) -> bool:
    """Return whether pickling and unpickling a class's instances runs none of the user's code."""
    # The next stage must recognize this package's wrappers, such as ``Deferred``.
    if str(kind.__module__).startswith("map_reduce."):
        return False
    if hasattr(kind, "__setstate__"):
        return bool(kind.__module__ == "uuid")
    rule = choose_ordinary_rule(kind)[0]
    if rule == ELEMENTS:
        return str(kind.__new__.__module__).startswith("namedtuple_")
    return rule in (ATTRIBUTES, SLOTS) and kind.__new__ is object.__new__


def _is_plain_function(function: Any) -> bool:
    """Return whether a pickle's function creates values that further pickling would not change."""
    package = str(getattr(function, "__module__", "")).partition(".")[0]
    if package == "numpy":
        return getattr(function, "__name__", "") in ("_frombuffer", "scalar")
    return package in ("collections", "datetime", "decimal")
