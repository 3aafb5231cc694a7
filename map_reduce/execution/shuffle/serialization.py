"""Pickles lists of keys and values, with errors that say what to do.

Most data of jobs are lists of scalars, and of tuples, lists and dicts of them. Compiled code
(``native/values.h``) pickles them several times faster, without the memo by which pickle
recognises objects that it has already written. But if texts repeat, for example if map gives its
whole line with every word, the memo keeps the output small.

All other data goes through :mod:`map_reduce.pickling`, which includes classes that other
processes could not import. Plain pickle would write ``__main__.Point``, but every process has
another ``__main__``.

A generator cannot be pickled, and other iterators are of little use once they are pickled: they
can be read only once. So the results of reduce, and anything in them or in the values of map, can
be iterators or views such as ``counts.values()``, and arrive as lists. Endless iterators
(``itertools.count``) stay as they are.

An iterator can be read only once, so only :func:`dumps` reads it, when it is written.
:func:`dumps_unread` is for measuring values, or checking whether they pickle.
"""

from __future__ import annotations

import pickle
from collections.abc import Sequence
from typing import Any, BinaryIO

from map_reduce.errors import FunctionError, MapReduceError
from map_reduce.pickling import PROCESS
from map_reduce.pickling.objects import is_pickled_as_list
from map_reduce.pickling.process_state import PreparationError
from map_reduce.util import hints
from map_reduce.util.native import compiled

SCALARS = frozenset((str, bytes, int, float, bool, type(None)))
_TEXTS = frozenset((str, bytes))

PIECE_BYTES = 4 << 20
"""The approximate limit of a pickle. A reader needs only a few times this much memory."""

_SAMPLES = 16
_CHECKED_MIN = 1 << 10
_CHECKED_SHARE = 8


def dump_lists(*lists: list[Any], apart: int = 0, unread: bool = False) -> bytes:
    """Pickle a tuple of lists. In each of the first ``apart`` lists, no object occurs twice.

    ``unread``: leave out the items of iterators, so that these can still be read.

    Raises:
        Exception: whatever user classes raise on being pickled.
    """
    if compiled is not None and not any(map(_needs_memo, lists[apart:])):
        data = compiled.dump_lists(lists)
        if data is not None:
            return data
    return dumps_unread(lists) if unread else dumps(lists)


def count_that_fits(values: list[Any], first: int, most: int, bytes_max: int = PIECE_BYTES) -> int:
    """How many ``values`` from ``first`` on fit into a pickle of about ``bytes_max``.

    Estimated from a few of them; between 1 and ``most``.
    """
    count = min(len(values) - first, most)
    if count <= 1:
        return count
    samples = min(_SAMPLES, 1 + count // 64)
    sample = values[first : first + count : -(-count // samples)]
    try:
        bytes_per_value = len(dump_lists(sample, unread=True)) / len(sample)
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001  pickling all values will report it
        return count
    return max(1, min(count, int(bytes_max / bytes_per_value)))


def load_lists(data: bytes | memoryview, description: str) -> Any:
    """Unpickle the result of :func:`dump_lists`. Raises as :func:`load`."""
    plain = None if compiled is None else compiled.load_lists(data)
    return plain or load(data, description)


def load(
    data: bytes | memoryview | BinaryIO,
    description: str,
    kind: type[MapReduceError] = FunctionError,
    buffers: Sequence[memoryview] | None = None,
) -> Any:
    """Unpickle ``data``, or the next pickle in a file. ``description`` describes it in messages,
    and ``buffers`` are those that it has left out.

    Raises:
        kind: the data does not unpickle in this process.
    """
    try:
        if isinstance(data, bytes | memoryview):
            return pickle.loads(data, buffers=buffers)
        return pickle.load(data, buffers=buffers)
    except ModuleNotFoundError as error:
        raise kind(
            f"{description} cannot be unpickled: they need the module {error.name!r}, which is not "
            f"installed on this node; {hints.match_packages(hints.own_origin())}. If it is your "
            "own module, import it at the top of the script, so that it is sent to the nodes"
        ) from error
    except (ImportError, AttributeError) as error:
        raise kind(
            f"{description} cannot be unpickled: {error}; does this node have a different version "
            "of that module than the machine that submitted the job?"
        ) from error
    except (MemoryError, PreparationError):
        raise
    except (Exception, SystemExit) as error:  # modules are imported here, and can do anything
        from map_reduce.pickling.shared_objects import MANAGER_OBJECT, is_from_manager

        if is_from_manager(error):
            raise kind(f"{description} have {MANAGER_OBJECT}") from error
        raise kind(f"{description} cannot be unpickled: {PROCESS.describe(error)}") from error


def explain_unpicklable(value: Any, role: str, reason: str) -> str:
    """Explain that a key or value from map cannot be sent, and what to return instead."""
    return (
        f"a {role} of type {type(value).__name__} cannot be sent to another process ({reason}); "
        "return plain data instead, such as text, a number or a tuple"
    )


def pickling_error(value: Any) -> str:
    """Why ``value`` cannot be pickled, or "" if it can."""
    try:
        dumps_unread(value)
    except Exception as error:  # noqa: BLE001  user classes can raise anything
        return f"{type(error).__name__}: {error}"
    return ""


def _needs_memo(values: list[Any]) -> bool:
    """Whether texts repeat among the values. The names of columns do so in every row."""
    return len(values) > 1 and (type(values[0]) is dict or _repeats_texts(values))


def _repeats_texts(values: list[Any]) -> bool:
    """Whether the same text objects occur again and again, and would be written each time.

    Only a part of many values is checked. In a part, at least that share of the repeated objects
    meets an equal one.
    """
    if not values or type(values[0]) not in _TEXTS:
        return False
    checked = max(min(len(values), _CHECKED_MIN), len(values) // _CHECKED_SHARE)
    repeats = checked - len(set(map(id, values[:checked])))
    return repeats / checked > 0.1 * checked / len(values)


def read_iterator(value: Any) -> Any:
    """The value, or the list of its items if it is an iterator. Raises what the iterator raises."""
    return list(value) if is_pickled_as_list(type(value)) else value


def dumps(value: Any) -> bytes:
    """Pickle a value, with the items of its iterators. Raises what either raises."""
    from map_reduce.pickling import pickler

    return pickler.dump_bytes(value, pickler.IteratorReadingPickler)


def dumps_unread(value: Any) -> bytes:
    """Pickle a value with nothing in place of its iterators, which are not read."""
    from map_reduce.pickling import pickler

    return pickler.dump_bytes(value, pickler.IteratorSkippingPickler)
