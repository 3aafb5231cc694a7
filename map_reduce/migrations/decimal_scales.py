"""Lists the equivalent forms of an item under which its call result may have been cached.

A saved ``Decimal("12.99")`` is read back as ``12.990000000`` from a file without type metadata
(``writers/type_metadata.py``), such as a file written by 0.5.0. The result of a paid call that was
cached under either form must also be found under the other.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from decimal import MAX_PREC, Context, Decimal
from itertools import chain, islice, product
from typing import Any

FILE_SCALES = (9, 18, 28)
"""The numbers of decimal places with which release 0.5.0 saved Decimals."""

FORMS_MAX = 128
"""The maximum number of forms to try for an item with no cached result."""

DEPTH_MAX = 8
"""Maximum nesting depth at which Decimals are converted to other forms."""

_EXACT = Context(prec=MAX_PREC)
_DIGITS_MAX = 76
_AS_INTS = -1

ColumnPath = tuple[Any, ...]
"""The sequence of keys that leads to a nested value. All elements of a list share one path."""


def iter_decimal_variants(item: Any) -> Iterator[Any]:
    """Yield equal items whose Decimals have other numbers of decimal places, most likely first."""
    if not _can_have_decimals(item):
        return
    columns: defaultdict[ColumnPath, list[Decimal]] = defaultdict(list)
    _replace_decimals(item, lambda column, value: columns[column].append(value))
    if not columns:
        return
    choices = {column: _list_scales(values) for column, values in columns.items()}
    all_changed = product(*(places or [None] for places in choices.values()))
    some_changed = product(*([None, *places] for places in choices.values()))
    tried = chain(islice(all_changed, FORMS_MAX // 2), islice(some_changed, FORMS_MAX // 2))
    for form in dict.fromkeys(tried):
        if any(places is not None for places in form):
            yield _rescale_decimals(item, dict(zip(choices, form, strict=True)))


def _can_have_decimals(item: Any) -> bool:
    """Return whether an item contains Decimals, without copying it. Most items contain none."""
    parts = [item]
    seen = set()
    # This is a breadth-first search, so the list grows during the loop.
    for part in parts:
        kind = type(part)
        if kind is Decimal:
            return True
        if (kind is dict or kind is list or kind is tuple) and id(part) not in seen:
            seen.add(id(part))
            parts += part.values() if kind is dict else part
    return False


def _list_scales(values: list[Decimal]) -> list[int | None]:
    """Return the other numbers of decimal places that a column with these values may have had."""
    own = max(map(_get_scale, values))
    if own in FILE_SCALES:
        needed = max(_get_scale(value.normalize(_EXACT)) for value in values)
        return [*range(needed, own)]
    larger: list[int | None] = [places for places in FILE_SCALES if places > own]
    is_uint64 = not own and 1 << 63 <= max(values) < 1 << 64
    return [*larger[:1], _AS_INTS] if is_uint64 else larger[:1]


def _get_scale(value: Decimal) -> int:
    return max(0, -int(value.as_tuple().exponent))


def _rescale_decimals(item: Any, by_column: dict[ColumnPath, int | None]) -> Any:
    def change(column: ColumnPath, value: Decimal) -> Decimal | int:
        if (places := by_column[column]) is None:
            return value
        if places == _AS_INTS:
            return int(value)
        return value.quantize(Decimal(f"1E-{places}"), context=_EXACT)

    return _replace_decimals(item, change)


def _replace_decimals(item: Any, change: Callable[[ColumnPath, Decimal], Any]) -> Any:
    """Deep-copy an item, applying ``change`` to each Decimal that a table can store."""
    # Memoize the copies, because an item can contain shared or circular references.
    copies: dict[int, Any] = {}

    def copy(value: Any, column: ColumnPath) -> Any:
        kind = type(value)
        if kind is Decimal:
            fits = value.is_finite() and abs(value.adjusted()) <= _DIGITS_MAX
            return change(column, value) if fits else value
        if kind not in (dict, list, tuple) or len(column) >= DEPTH_MAX:
            return value
        if id(value) not in copies:
            copies[id(value)] = value
            copies[id(value)] = copy_parts(value, column)
        return copies[id(value)]

    def copy_parts(parts: Any, column: ColumnPath) -> Any:
        if type(parts) is dict:
            return {key: copy(part, (*column, key)) for key, part in parts.items()}
        if type(parts) is list:
            column = (*column, None)
            return [copy(part, column) for part in parts]
        return tuple(copy(part, (*column, at)) for at, part in enumerate(parts))

    return copy(item, ())
