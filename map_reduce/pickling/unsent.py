"""Provides placeholders for module-level values that cannot be sent, such as open connections.

Importing the module on a node creates a new value, which is used if its fingerprint matches the
script's value. Otherwise it is replaced by an :class:`UnsentValue`, so a job fails only if it
actually uses the value.
"""

from __future__ import annotations

import inspect
import io
import sys
import types
from typing import Any, NoReturn

from map_reduce.errors import FunctionError
from map_reduce.pickling.markers import ATOMS

_CONNECTION_ATTRIBUTES = ("dsn", "host", "port", "database")

_SIZED_TYPES = (bytes, bytearray, list, tuple, dict, set, frozenset)

_HINT = "Create it inside the function, or when its module is imported"


class UnsentValueError(FunctionError, NameError):
    """Raised when a function uses a value that could not be sent to the workers.

    As with any NameError, the input is not the cause, so the job neither skips records nor retries.
    """


class UnsentValue:
    """A placeholder for a value that could not be sent. Any use raises
    :class:`UnsentValueError`."""

    def __init__(self, name: str, reason: str, advice: str = _HINT) -> None:
        message = f"{name} could not be sent to the workers: {reason}. {advice}"
        object.__setattr__(self, "message", message)


def _raise_unsent_error(placeholder: UnsentValue, *arguments: Any, **keywords: Any) -> NoReturn:
    raise UnsentValueError(object.__getattribute__(placeholder, "message"))


_OPERATORS = ("add", "sub", "mul", "matmul", "truediv", "floordiv", "mod", "pow", "and", "or")
for _name in (
    *("getattribute", "setattr", "delattr", "call", "bool", "len", "iter", "next", "contains"),
    *("getitem", "setitem", "delitem", "enter", "exit", "repr", "str", "format", "fspath"),
    *("eq", "ne", "lt", "le", "gt", "ge", "hash", "int", "float", "index", "neg"),
    *_OPERATORS,
    *(f"r{operator}" for operator in _OPERATORS),
):
    setattr(UnsentValue, f"__{_name}__", _raise_unsent_error)


def fingerprint(value: Any) -> tuple[Any, ...]:
    """Return an object's type name, followed by any details that identify its contents."""
    kind = type(value)
    try:
        details = _identifying_details(value)
    except Exception:  # noqa: BLE001  the object is closed, or belongs to another thread
        details = ()
    return f"{kind.__module__}.{kind.__qualname__}".removeprefix("builtins."), *details


def describe_value(value: Any) -> tuple[Any, ...]:
    """Return an object's fingerprint and its length. Equal objects have equal descriptions."""
    return fingerprint(value), len(value) if type(value) in _SIZED_TYPES else None


def _identifying_details(value: Any) -> tuple[Any, ...]:
    kind = type(value)
    if kind is types.GeneratorType:
        variables = inspect.getgeneratorlocals(value)
        plain = [
            (name, variable) for name, variable in variables.items() if type(variable) in ATOMS
        ]
        return value.__qualname__, inspect.getgeneratorstate(value), plain
    if issubclass(kind, io.IOBase):
        name = value.name if isinstance(value.name, str) else ""
        is_read_only = not value.closed and not value.writable()
        return name, value.mode, value.tell() if is_read_only else 0
    if kind.__module__ == "_hashlib":
        return (value.hexdigest(),)
    if "sqlite3" in sys.modules and issubclass(kind, sys.modules["sqlite3"].Connection):
        cursor = value.cursor()
        cursor.row_factory = None
        files = [file for _, name, file in cursor.execute("pragma database_list") if name != "temp"]
        # An in-memory database has no file name to identify it, so use its number of changed rows.
        return files, 0 if all(files) else value.total_changes
    named = [name for name in _CONNECTION_ATTRIBUTES if inspect.getattr_static(value, name, None)]
    return tuple(part for name in named if type(part := getattr(value, name)) in (str, int))
