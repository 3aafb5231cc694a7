"""Reduces results to plain values, and decides whether two results certainly differ.

An *outline* maps the path of each scalar in a result to that scalar. It omits whatever can differ
between equal results: the order of sets and dicts, the identity of objects, and the contents of
objects of unknown classes, which can refer to a parser or fill their attributes lazily.
"""

from __future__ import annotations

import dataclasses
import datetime
import math
import sys
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any

Path = tuple[Any, ...]
Outline = dict[Path, Any]

SCALARS_MAX = 1000
"""Number of a result's first scalars that are compared."""

DEPTH_MAX = 8
"""Depth to which a result is followed. A result can contain itself."""

TOLERANCE = 1e-6
"""Difference up to which floats are equal, as for a solver that starts from its last solution."""

_MISSING = ...
_PLAIN_SCALARS = (type(None), bool, int, str, bytes)


def outline_result(result: Any) -> Outline:
    """Return the outline of a result, in types that :mod:`marshal` accepts."""
    return dict(islice(_iter_scalars(result, ()), SCALARS_MAX))


def outline_items(items: Iterable[Any]) -> Outline:
    """Return the outline of a stream's items, each as it is at its ``yield``.

    The stream is read to its end, because an abandoned generator can leave its data half changed.
    """
    outline: Outline = {}
    for number, item in enumerate(items):
        if len(outline) < SCALARS_MAX:
            outline.update(islice(_iter_scalars(item, (number,)), SCALARS_MAX - len(outline)))
    return outline


def find_difference(pairs: list[tuple[Outline, Outline]], *, has_memo: bool) -> int | None:
    """Return the index of the first pair of outlines that prove a difference, or None.

    Args:
        has_memo: whether to ignore *flags*, by which a function can report a hit of its memo. A
            flag has only two values in all pairs, and is only a part of its result.
    """
    differences = [_list_differences(*pair) for pair in pairs]
    values: defaultdict[Path, set[Any]] = defaultdict(set)
    for pair, paths in zip(pairs, differences, strict=True):
        for path in paths:
            values[path].update(outline.get(path, _MISSING) for outline in pair)
    for index, ((first, _), paths) in enumerate(zip(pairs, differences, strict=True)):
        can_be_flags = has_memo and first.keys() - paths
        if paths and not (can_be_flags and all(len(values[path]) == 2 for path in paths)):
            return index
    return None


def _list_differences(first: Outline, second: Outline) -> set[Path]:
    # Truncated outlines can end at different paths.
    is_whole = max(len(first), len(second)) < SCALARS_MAX
    paths = first.keys() | second.keys() if is_whole else first.keys() & second.keys()
    return {
        path
        for path in paths
        if not _are_close(first.get(path, _MISSING), second.get(path, _MISSING))
    }


def _are_close(first: Any, second: Any) -> bool:
    if type(first) is float and type(second) is float:
        return math.isclose(first, second, rel_tol=TOLERANCE, abs_tol=TOLERANCE)
    return bool(first == second)


def _iter_scalars(value: Any, path: Path) -> Iterator[tuple[Path, Any]]:
    value = _convert_array(value)
    if type(value) in _PLAIN_SCALARS:
        yield path, value
    elif isinstance(value, float):
        yield path, "nan" if math.isnan(value) else float(value)
    elif _has_exact_repr(value):
        yield path, repr(value)
    elif len(path) < DEPTH_MAX:
        for name, part in _iter_parts(value):
            yield from _iter_scalars(part, (*path, name))


def _has_exact_repr(value: Any) -> bool:
    return type(value) in (datetime.date, datetime.datetime, datetime.timedelta, bytearray)


def _convert_array(value: Any) -> Any:
    """Convert the start of an array or a data frame, or a numeric scalar, to built-in types."""
    if type(value) is getattr(sys.modules.get("pandas"), "DataFrame", None):
        return [*value.head(SCALARS_MAX).itertuples(index=False, name=None)]
    if type(value) is getattr(sys.modules.get("pyarrow"), "Table", None):
        return value.slice(0, SCALARS_MAX).to_pylist()
    if type(value) is getattr(sys.modules.get("decimal"), "Decimal", None):
        return float(value)
    if (numpy := sys.modules.get("numpy")) is None:
        return value
    if isinstance(value, numpy.ndarray):
        return value.flat[:SCALARS_MAX].tolist()
    return value.item() if isinstance(value, numpy.generic) else value


def _iter_parts(value: Any) -> Iterable[tuple[Any, Any]]:
    if isinstance(value, list | tuple | deque):
        return enumerate(value)
    if isinstance(value, dict):
        return ((key, part) for key, part in value.items() if type(key) in _PLAIN_SCALARS)
    if isinstance(value, set | frozenset):
        return ((part, True) for part in value if type(part) in _PLAIN_SCALARS)
    if dataclasses.is_dataclass(type(value)):
        names = [field.name for field in dataclasses.fields(value) if field.compare]
        return ((name, getattr(value, name)) for name in names if not name.startswith("_"))
    return ()
