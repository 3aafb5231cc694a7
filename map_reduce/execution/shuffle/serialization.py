"""Pickles lists of keys and values, and turns pickling errors into actionable messages.

Most job data consists of scalars, and of tuples, lists and dicts of scalars. The C extension
(``native/values.h``) pickles these several times faster, because it omits the memo that pickle uses
to detect objects that it has already written. If strings repeat, however, the memo keeps the output
small. This happens, for example, if map emits its whole line with every word.

All other data goes through :mod:`map_reduce.pickling`, which serializes classes by value if other
processes could not import them. Plain pickle would write a reference such as ``__main__.Point``,
but every process has a different ``__main__``.

Generators cannot be pickled, and other iterators are of little use after unpickling, because they
can be consumed only once. We therefore serialize iterators, and views such as ``counts.values()``,
as lists. This applies to the results of reduce, and to anything nested in them or in the values
from map. Infinite iterators (``itertools.count``) are left unchanged.

Only :func:`dumps` consumes iterators, when the data is actually written. Use
:func:`dumps_without_consuming` to measure values, or to check whether they can be pickled.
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
from map_reduce.util.unpickler import CachingUnpickler

SCALARS: frozenset[type] = frozenset((str, bytes, int, float, bool, type(None)))
_STRING_TYPES = frozenset((str, bytes))

PIECE_BYTES = 4 << 20
"""Approximate size limit of one pickle. A reader needs only a few times this much memory."""

_SAMPLES = 16
_CHECKED_MIN = 1 << 10
_CHECKED_DIVISOR = 8


def dump_lists(*lists: list[Any], apart: int = 0, unread: bool = False) -> bytes:
    """Pickle a tuple of lists, with the C extension if possible.

    Args:
        apart: the number of leading lists that are known to contain no repeated objects.
        unread: whether to omit the items of iterators, so that the iterators are not consumed.

    Raises:
        Exception: any exception from pickling a user's class.
    """
    if compiled is not None and not any(map(_needs_memo, lists[apart:])):
        data = compiled.dump_lists(lists)
        if data is not None:
            return data
    return dumps_without_consuming(lists) if unread else dumps(lists)


def estimate_fitting_count(
    values: list[Any], first: int, most: int, bytes_max: int = PIECE_BYTES
) -> int:
    """Estimate how many values, starting at index ``first``, fit in a pickle of ``bytes_max``.

    The estimate is based on a small sample, and is between 1 and ``most``.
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
    except Exception:  # noqa: BLE001  the error is reported when all values are pickled
        return count
    return max(1, min(count, int(bytes_max / bytes_per_value)))


def load_lists(data: bytes | memoryview, description: str) -> Any:
    """Unpickle the result of :func:`dump_lists`. Raises the same errors as :func:`load`."""
    plain = None if compiled is None else compiled.load_lists(data)
    return plain or load(data, description)


def load(
    data: bytes | memoryview | BinaryIO,
    description: str,
    kind: type[MapReduceError] = FunctionError,
    buffers: Sequence[memoryview] | None = None,
) -> Any:
    """Unpickle ``data``, or the next pickle in it if it is a file.

    Args:
        description: names the data in error messages.
        buffers: the pickle's out-of-band buffers.

    Raises:
        kind: the data cannot be unpickled in this process.
    """
    try:
        if isinstance(data, bytes | memoryview):
            return pickle.loads(data, buffers=buffers)
        return CachingUnpickler(data, buffers=buffers).load()
    except ModuleNotFoundError as error:
        raise kind(
            f"{description} cannot be unpickled: they need the module {error.name!r}, which is not "
            f"installed on this node; "
            f"{hints.package_versions_hint(hints.current_cluster_origin())}. If it is your "
            "own module, import it at the top of the script, so that it is sent to the nodes"
        ) from error
    except (ImportError, AttributeError) as error:
        raise kind(
            f"{description} cannot be unpickled: {error}; does this node have a different version "
            "of that module than the machine that submitted the job?"
        ) from error
    except (MemoryError, PreparationError):
        raise
    # Unpickling imports modules, which can raise any exception or even exit.
    except (Exception, SystemExit) as error:
        from map_reduce.pickling.shared_objects import MANAGER_OBJECT, is_from_manager

        if is_from_manager(error):
            raise kind(f"{description} have {MANAGER_OBJECT}") from error
        raise kind(f"{description} cannot be unpickled: {PROCESS.describe(error)}") from error


def explain_unpicklable(value: Any, role: str, reason: str) -> str:
    """Return the error message for an unpicklable key or value from map, with a hint."""
    return (
        f"a {role} of type {type(value).__name__} cannot be sent to another process ({reason}); "
        "return plain data instead, such as text, a number or a tuple"
    )


def pickling_error(value: Any) -> str:
    """Return the reason why ``value`` cannot be pickled, or "" if it can."""
    try:
        dumps_without_consuming(value)
    except Exception as error:  # noqa: BLE001  user classes can raise anything
        return f"{type(error).__name__}: {error}"
    return ""


def _needs_memo(values: list[Any]) -> bool:
    """Return whether strings repeat among the values, as the column names of dict rows do."""
    return len(values) > 1 and (type(values[0]) is dict or _repeats_strings(values))


def _repeats_strings(values: list[Any]) -> bool:
    """Estimate whether the same string objects occur often enough to need pickle's memo.

    Only a prefix of a long list is checked. The threshold is scaled by the checked fraction,
    because only about that fraction of the repeated objects has its duplicate within the prefix.
    """
    if not values or type(values[0]) not in _STRING_TYPES:
        return False
    checked = max(min(len(values), _CHECKED_MIN), len(values) // _CHECKED_DIVISOR)
    repeats = checked - len(set(map(id, values[:checked])))
    return repeats / checked > 0.1 * checked / len(values)


def read_iterator(value: Any) -> Any:
    """Convert an iterator to a list, propagating its exceptions. Return other values as is."""
    return list(value) if is_pickled_as_list(type(value)) else value


def dumps(value: Any) -> bytes:
    """Pickle a value, consuming its iterators. Exceptions from pickling or iterating propagate."""
    from map_reduce.pickling import pickler

    return pickler.dump_bytes(value, pickler.IteratorReadingPickler)


def dumps_without_consuming(value: Any) -> bytes:
    """Pickle a value without consuming its iterators, whose items are omitted."""
    from map_reduce.pickling import pickler

    return pickler.dump_bytes(value, pickler.IteratorSkippingPickler)
