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
from map_reduce.execution.shuffle.splitting import split_lists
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
    if lists := split_lists(file, load_stored):
        return lists
    file.seek(start)
    return load_stored(file)


def load_fragments(values: list[Any]) -> list[Any]:
    """Return the values with their fragments unpickled, including those in joined pairs."""
    return compiled.load_fragments(values, load_stored) if compiled else values
