"""Extracts keys from items, and converts them to a form that can be shuffled."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Set
from functools import lru_cache
from hashlib import blake2b
from typing import Any

from map_reduce.errors import did_you_mean, shortened, shown
from map_reduce.execution.diagnostics.error_text import find_pair_hint, with_hint
from map_reduce.execution.operations.getters import fuse_getters, tuple_expression
from map_reduce.execution.shuffle.keys import FLAT
from map_reduce.plan.plan import ItemKey, PlanFunction
from map_reduce.util.column_names import find_name
from map_reduce.util.library_values import is_model
from map_reduce.util.native import compiled
from map_reduce.util.nested import MISSING, find_nested

KeyFunction = Callable[[Any], Any]

_NO_VALUE = b"\xff\x00 a cell of map-reduce without a value"
"""Substitute for None in a flattened row, because None is not a plain key."""


def key_function(key: ItemKey, *, can_be_constant: bool = False) -> KeyFunction:
    """Return a function that extracts an item's key.

    Args:
        can_be_constant: whether the user might have meant a column name as a constant value.
    """
    if key is None:
        return lambda item: item
    if isinstance(key, tuple):
        return fuse_getters(key, [*map(_column_getter, key)], tuple_expression(0, len(key)))
    return _column_getter(key, can_be_constant) if isinstance(key, str | int) else key


def make_keyer(key: ItemKey, convert: KeyFunction) -> KeyFunction:
    """Return a function that turns an item into a (key, item) pair.

    ``convert`` is applied to the key, unless the key is a scalar or a flat tuple. A flat tuple is
    copied, because pickle writes a key that is also the item only once. That would change the
    stored size, on which the orders of cached runs depend.
    """
    get_key = key_function(key)
    if compiled is not None:
        return compiled.make_keyer(key, get_key, FLAT, convert)

    def pair_with_key(item: Any) -> tuple[Any, Any]:
        value = get_key(item)
        if type(value) is tuple and FLAT.issuperset(map(type, value)):
            return (*value,), item
        return value if type(value) in FLAT else convert(value), item

    return pair_with_key


def unwrap_key(key: Any) -> Any:
    """Return a key as the user specified it, without wrappers for seeding or direction."""
    while isinstance(key, PlanFunction) and hasattr(key, "key"):
        key = key.key
    return key


def _column_getter(name: str | int, can_be_constant: bool = False) -> KeyFunction:
    # The latest item type whose columns can only be attributes.
    record_type: type | None = None

    def column(item: Any) -> Any:
        nonlocal record_type
        if type(item) is record_type:
            value = getattr(item, str(name), MISSING)
        else:
            try:
                return item[name]
            except (LookupError, TypeError):
                value = _find_column(item, name)
            if type(name) is str and _is_record_type(type(item)):
                record_type = type(item)
        if value is not MISSING:
            return value
        raise _no_column_error(item, name, can_be_constant)

    return column


def _is_record_type(kind: type) -> bool:
    """Return whether a class, such as a dataclass or named tuple, cannot be indexed by name."""
    if kind.__module__ == "builtins" or issubclass(kind, Mapping | type):
        return False
    return getattr(kind, "__getitem__", None) in (None, tuple.__getitem__)


def _find_column(item: Any, name: str | int) -> Any:
    """Look up a name in a dict, in an object's attributes, or in a pair's rows. Can be MISSING."""
    if isinstance(item, Mapping):
        value = find_nested(item, name)
        return item.get(find_name(name, item) or name, MISSING) if value is MISSING else value
    if type(item) is tuple and isinstance(name, str):
        return _find_in_pair(item, name)
    has_attributes = isinstance(name, str) and type(item).__module__ != "builtins"
    return getattr(item, str(name), MISSING) if has_attributes else MISSING


def _find_in_pair(pair: tuple[Any, ...], name: str) -> Any:
    """Look up a column in a pair of rows, such as the result of a join or of a dict of reducers.

    If no row has the column but a side of the join is missing, return None, since the column may
    belong to that side.
    """
    values = [value for row in pair if (value := _find_column(row, name)) is not MISSING]
    if any(value != values[0] and value is not values[0] for value in values[1:]):
        raise KeyError(
            f"both sides of the pair have a column {name!r}, with different values; choose one "
            f"with a function, such as lambda pair: pair[0][{name!r}]"
        )
    if values:
        return values[0]
    return None if any(row is None for row in pair) else MISSING


def _no_column_error(item: Any, name: str | int, can_be_constant: bool) -> Exception:
    is_tuple = type(item) is tuple
    rows = item if is_tuple else (item,)
    names = [str(known) for row in rows if isinstance(row, Mapping) for known in row]
    if not names:
        error = TypeError(
            f"the item {shown(item)}, of type {type(item).__name__}, has no column {name!r}"
        )
        hint = find_pair_hint(item) if isinstance(name, str) else ""
        return with_hint(error, hint or _find_key_hint(item))
    # Only a single row can get a default value.
    hints = [] if is_tuple else [suggest_default(name, "this step")]
    if can_be_constant:
        hints.insert(
            0, f"a string names a column; to assign a constant, write lambda row: {name!r}"
        )
    return missing_column_error(name, names, "; ".join(hints))


def _find_key_hint(item: Any) -> str:
    """Return a hint for a column key on an item that is not a row."""
    hint = "pass a function as the key"
    if isinstance(item, str):
        hint += ", or read a table with Csv(…), JsonLines(…) or Parquet(…)"
    return hint


def suggest_default(name: str | int, step: str) -> str:
    """Return the hint for a column that only some rows have."""
    return (
        f"if only some rows have it, write map(lambda row: {{{name!r}: None, **row}}) before {step}"
    )


def missing_column_error(name: str | int, names: list[str], hint: str) -> KeyError:
    """Return the error for a row without the column ``name``. ``names`` are the row's columns.

    The hint is omitted if the name looks misspelled.
    """
    similar = did_you_mean(str(name), names)
    error = KeyError(f"no column {name!r}{similar}; the columns are {shortened(', '.join(names))}")
    return with_hint(error, "" if similar else hint)


def make_hashable(value: Any) -> Any:
    """Return a hashable equivalent of a value, even if the value contains dicts, lists or sets.

    A dict or list becomes a tuple that starts with its type, so it is unlikely to equal a user's
    tuple.
    """
    if type(value) in FLAT:
        return value
    if type(value) is dict and FLAT.issuperset(map(type, value.values())):
        return dict, frozenset(value.items())
    if isinstance(value, tuple) and type(value).__eq__ is tuple.__eq__:
        return tuple(map(make_hashable, value))
    if isinstance(value, list):
        return (list, *map(make_hashable, value))
    if isinstance(value, Mapping):
        return dict, frozenset(zip(value, map(make_hashable, value.values()), strict=True))
    if isinstance(value, Set):
        return frozenset(value)
    if type(value).__hash__ is None and hasattr(value, "__dataclass_fields__"):
        fields = value.__dataclass_fields__.values()
        return (type(value), *(make_hashable(getattr(value, f.name)) for f in fields if f.compare))
    if type(value).__hash__ is None and is_model(type(value)):
        return type(value), make_hashable(
            [vars(value), value.model_extra, value.__pydantic_private__]
        )
    return value


def make_flat_hashable(value: Any) -> Any:
    """Like :func:`make_hashable`, but convert a row to a flat tuple, which shuffles much faster.

    The tuple has a digest of the column names, followed by the values, sorted by column name. Cache
    entries contain keys from :func:`make_hashable`, so a run that uses the cache cannot use
    flattened keys.
    """
    if type(value) is not dict and not isinstance(value, Mapping):
        return make_hashable(value)
    if (layout := _find_layout(tuple(value))) is None:
        return make_hashable(value)
    digest, names = layout
    cells = [_NO_VALUE if (cell := value[name]) is None else cell for name in names]
    return (digest, *(cells if FLAT.issuperset(map(type, cells)) else map(make_hashable, cells)))


@lru_cache(maxsize=256)
def _find_layout(names: tuple[Any, ...]) -> tuple[bytes, list[str]] | None:
    """Return a digest of the column names, together with the names in sorted order.

    Returns None if any name is not a string.
    """
    if not all(isinstance(name, str) for name in names):
        return None
    ordered = sorted(names, key=str.__str__)
    listed = ascii([*map(str.__str__, ordered)]).encode()
    return blake2b(listed, digest_size=16).digest(), ordered
