"""Stands in for values of the user's modules that cannot be sent, such as open connections.

The import on the node makes its own. That one is used if it has the same fingerprint as the
script's. Otherwise a :class:`UnsentValue` takes its place, so only a job that uses the value fails.
"""

from __future__ import annotations

import inspect
import io
import sys
import types
from typing import Any, NoReturn

from map_reduce.errors import FunctionError
from map_reduce.pickling.markers import ATOMS

_ADDRESS_ATTRIBUTES = ("dsn", "host", "port", "database")

_ADVICE = "Create it inside the function, or when its module is imported"


class UnsentValueError(FunctionError, NameError):
    """A function used a value that could not be sent. As with any NameError, no record is at fault,
    so the job does not skip records or try again."""


class UnsentValue:
    """Raises an :class:`UnsentValueError` when it is used in any way."""

    def __init__(self, name: str, reason: str, advice: str = _ADVICE) -> None:
        message = f"{name} could not be sent to the workers: {reason}. {advice}"
        object.__setattr__(self, "message", message)


def _refuse(placeholder: UnsentValue, *arguments: Any, **keywords: Any) -> NoReturn:
    raise UnsentValueError(object.__getattribute__(placeholder, "message"))


_OPERATORS = ("add", "sub", "mul", "matmul", "truediv", "floordiv", "mod", "pow", "and", "or")
for _name in (
    *("getattribute", "setattr", "delattr", "call", "bool", "len", "iter", "next", "contains"),
    *("getitem", "setitem", "delitem", "enter", "exit", "repr", "str", "format", "fspath"),
    *("eq", "ne", "lt", "le", "gt", "ge", "hash", "int", "float", "index", "neg"),
    *_OPERATORS,
    *(f"r{operator}" for operator in _OPERATORS),
):
    setattr(UnsentValue, f"__{_name}__", _refuse)


def fingerprint(value: Any) -> tuple[Any, ...]:
    """Return the name of the object's type, followed by any details that identify its contents."""
    kind = type(value)
    try:
        details = _identifying_details(value)
    except Exception:  # noqa: BLE001  it is closed, or belongs to another thread
        details = ()
    return f"{kind.__module__}.{kind.__qualname__}".removeprefix("builtins."), *details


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
        is_only_read = not value.closed and not value.writable()
        return name, value.mode, value.tell() if is_only_read else 0
    if kind.__module__ == "_hashlib":
        return (value.hexdigest(),)
    if "sqlite3" in sys.modules and issubclass(kind, sys.modules["sqlite3"].Connection):
        cursor = value.cursor()
        cursor.row_factory = None
        files = [file for _, name, file in cursor.execute("pragma database_list") if name != "temp"]
        return files, 0 if all(files) else value.total_changes  # rows in memory are not shared
    named = [name for name in _ADDRESS_ATTRIBUTES if inspect.getattr_static(value, name, None)]
    return tuple(part for name in named if type(part := getattr(value, name)) in (str, int))
