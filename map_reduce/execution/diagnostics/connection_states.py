"""Determines whether a database connection that a function keeps is unusable.

No check sends anything to a server, changes a transaction, or discards a pending result.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator
from enum import Enum, auto
from functools import partial
from traceback import walk_stack
from types import CodeType
from typing import Any

from map_reduce.analysis.bytecode import find_unconditional_names
from map_reduce.execution.diagnostics.kept_objects import (
    get_package,
    iter_kept_objects,
    list_user_frames,
)
from map_reduce.pickling.ownership import DEPENDENCIES, THIS_LIBRARY

_PQTRANS_INERROR = 3
"""The status of an aborted transaction in libpq."""

_IDLE_PACKAGES = {THIS_LIBRARY, *DEPENDENCIES, *sys.stdlib_module_names}


class ConnectionState(Enum):
    """What a connection reports about itself."""

    USABLE = auto()
    ABORTED = auto()
    CLOSED = auto()

    BUSY = auto()
    """A DuckDB connection that cannot be checked, because another thread might be using it."""

    UNKNOWN = auto()
    """The driver has no check, or the check has failed."""


_USABLE, _ABORTED, _CLOSED, _BUSY, _UNKNOWN = ConnectionState


def _check_libpq(connection: Any) -> ConnectionState:
    if connection.closed:
        return _CLOSED
    return _ABORTED if connection.info.transaction_status == _PQTRANS_INERROR else _USABLE


def _check_pg8000(connection: Any) -> ConnectionState:
    if connection._sock is None:
        return _CLOSED
    return _ABORTED if connection._transaction_status == b"E" else _USABLE


def _check_asyncpg(connection: Any) -> ConnectionState:
    if connection.is_closed():
        return _CLOSED
    # asyncpg does not distinguish an aborted transaction from an open one.
    return _ABORTED if connection.is_in_transaction() else _USABLE


def _check_duckdb(connection: Any) -> ConnectionState:
    # DuckDB holds the GIL while it waits for a connection. That would deadlock with a query that
    # calls Python code in another thread.
    if _has_busy_thread():
        return _BUSY
    duckdb = sys.modules["duckdb"]
    try:
        # This binds the query in the current transaction, without running it.
        connection.get_table_names("select 1")
    except duckdb.TransactionException:
        return _ABORTED
    except (duckdb.ConnectionException, duckdb.FatalException):
        return _CLOSED
    return _USABLE


def _has_busy_thread() -> bool:
    """Return whether another thread is running code that can use a connection."""
    stacks = sys._current_frames()
    del stacks[threading.get_ident()]
    # The outermost frame only starts its thread, or the worker.
    frames = [frame for top in stacks.values() for frame, _ in walk_stack(top) if frame.f_back]
    return any(get_package(frame) not in _IDLE_PACKAGES for frame in frames)


def _check_sqlite(connection: Any) -> ConnectionState:
    try:
        _ = connection.total_changes
    except connection.ProgrammingError:
        return _CLOSED
    return _USABLE


def _check_sqlalchemy(connection: Any) -> ConnectionState:
    # After a disconnect, SQLAlchemy rejects all statements until the transaction is rolled back.
    return _ABORTED if connection.invalidated and connection.get_transaction() else _USABLE


_CHECKS: dict[tuple[str, str], Callable[[Any], ConnectionState]] = {
    ("psycopg", "BaseConnection"): _check_libpq,
    ("psycopg2.extensions", "connection"): _check_libpq,
    ("pg8000.core", "CoreConnection"): _check_pg8000,
    ("asyncpg", "Connection"): _check_asyncpg,
    ("duckdb", "DuckDBPyConnection"): _check_duckdb,
    ("sqlite3", "Connection"): _check_sqlite,
    ("pymysql.connections", "Connection"): lambda one: _USABLE if one.open else _CLOSED,
    ("sqlalchemy.engine", "Connection"): _check_sqlalchemy,
    ("sqlalchemy.orm", "Session"): lambda one: _USABLE if one.is_active else _ABORTED,
}
"""The check for each class of connections, by its module and name."""


def iter_states(error: BaseException | None, values: object) -> Iterator[ConnectionState]:
    """Yield the state of each connection that :func:`iter_kept_objects` finds.

    An aborted transaction counts as usable if the next call starts by rolling it back.
    """
    rolls_back = any(_starts_with_rollback(frame.f_code) for frame in list_user_frames(error))
    for check in _iter_checks(error, values):
        state = check()
        yield _USABLE if rolls_back and state in (_ABORTED, _BUSY) else state


def find_aborted(error: BaseException | None, values: object) -> list[Callable[[], bool]]:
    """Return a function for each aborted connection, which returns whether it has become usable.

    The list is empty if a connection in another state could have caused the error.
    """
    states = {check: check() for check in _iter_checks(error, values)}
    if not {_USABLE, _ABORTED}.issuperset(states.values()):
        return []
    return [partial(_is_usable, check) for check, state in states.items() if state is _ABORTED]


def _is_usable(check: Callable[[], ConnectionState]) -> bool:
    return check() is _USABLE


def _iter_checks(
    error: BaseException | None, values: object
) -> Iterator[Callable[[], ConnectionState]]:
    """Yield a function for each kept connection, which returns its current state."""
    checks = {
        kind: check
        for (module, name), check in _CHECKS.items()
        if isinstance(kind := getattr(sys.modules.get(module), name, None), type)
    }
    kinds = tuple(checks)
    for value in iter_kept_objects(error, values):
        if issubclass(type(value), kinds):
            kind = next(one for one in kinds if issubclass(type(value), one))
            yield partial(_run_check, checks[kind], value)
        elif _is_connection_class(type(value)):
            yield lambda: _UNKNOWN


def _is_connection_class(kind: type) -> bool:
    """Return whether a class has the methods of a DB-API connection."""
    return all(any(name in vars(base) for base in kind.__mro__) for name in ("cursor", "rollback"))


def _starts_with_rollback(code: CodeType) -> bool:
    """Return whether a function rolls back before its first branch, loop or ``try`` block."""
    # The name is either a method or an SQL statement.
    return "rollback" in map(str.lower, find_unconditional_names(code))


def _run_check(check: Callable[[Any], ConnectionState], connection: Any) -> ConnectionState:
    try:
        return check(connection)
    except Exception:  # noqa: BLE001  another version of a driver must not replace the user's error
        return _UNKNOWN
