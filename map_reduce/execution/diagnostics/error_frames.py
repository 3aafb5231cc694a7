"""Frees the local variables of a failed call, while its exception is kept.

A loop drops an exception at the end of its ``except`` block. This library keeps it for retries and
reports, and its traceback would keep the call's tensors, so that later calls run out of memory. The
frames keep their code, line numbers and globals, which is all that a report needs.
"""

from __future__ import annotations

import gc
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from inspect import CO_ASYNC_GENERATOR, CO_COROUTINE, CO_GENERATOR
from traceback import walk_tb
from types import CellType, FrameType, FunctionType
from typing import Any

from map_reduce.execution.diagnostics.symptoms import mentions_broken_connection


def release_call_frames(error: BaseException | None) -> None:
    """Like :func:`release_frames`, unless the diagnosis of the error needs the call's arguments.

    ``kept_objects.py`` searches them for a broken connection.
    """
    if not mentions_broken_connection(error):
        release_frames(error)


def release_frames(error: BaseException | None) -> None:
    """Clear the local variables in the tracebacks of an error, and of the errors that it wraps."""
    cleared: dict[int, FrameType] = {}
    for frame in _iter_frames(error):
        # ``process_state.py`` reads the argument ``cwd`` of a failed subprocess.
        if not (_can_resume(frame) or frame.f_globals.get("__name__") == "subprocess"):
            # A frame that is still running cannot be cleared.
            with suppress(RuntimeError):
                frame.clear()
                cleared[id(frame)] = frame
    # A cleared frame keeps its function. For a comprehension or an inner function, the closure has
    # variables of the enclosing call.
    functions = _list_owned([*cleared.values()], FunctionType)
    for cell in _list_owned(_list_owned(functions, tuple), CellType):
        cell.cell_contents = None


def _iter_frames(error: BaseException | None) -> Iterator[FrameType]:
    pending = [error]
    seen: set[int] = set()
    while pending:
        if (current := pending.pop()) is not None and id(current) not in seen:
            seen.add(id(current))
            yield from (frame for frame, _ in walk_tb(current.__traceback__))
            pending += current.__cause__, current.__context__
            if any(kind.__name__ == "BaseExceptionGroup" for kind in type(current).__mro__):
                pending += getattr(current, "exceptions", ())


def _can_resume(frame: FrameType) -> bool:
    """Return whether a frame can belong to a suspended generator, which ``clear`` would close.

    For example, a client's background task catches an error, passes it to a caller, and continues.
    """
    if not frame.f_code.co_flags & (CO_GENERATOR | CO_COROUTINE | CO_ASYNC_GENERATOR):
        return False
    # Since Python 3.11, a frame takes over its generator's references when that finishes.
    has_finished = any(one is frame.f_code for one in gc.get_referents(frame))
    return sys.version_info < (3, 11) or not has_finished


def _list_owned(owners: list[Any], kind: type) -> list[Any]:
    """Return the objects of a type to which only ``owners`` refer, which must be distinct."""
    found = [one for one in gc.get_referents(*owners) if type(one) is kind]
    counts = Counter(map(id, found))
    # The new object has one reference, so it shows how many the interpreter adds while counting.
    found.append(object())
    *totals, reference = map(sys.getrefcount, found)
    # Each reference of an owner has added one in ``found``.
    owned = {
        id(one): one
        for one, total in zip(found, totals, strict=False)
        if total - (reference - 1) == 2 * counts[id(one)]
    }
    return [*owned.values()]
