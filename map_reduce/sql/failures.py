"""Converts the errors of SQLAlchemy and the drivers to the library's errors."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager

import sqlalchemy as sa

from map_reduce.errors import InputUnreadableError, OutputError, with_type_of
from map_reduce.util.redaction import redact


class ReadError(InputUnreadableError):
    """A query has failed. Skipping the error would lose all remaining rows of a range."""

    _is_unskippable = True


class StagingError(OutputError):
    """A batch cannot be staged, for a reason that has nothing to do with its rows."""

    _is_unskippable = True


@contextmanager
def report_as(kind: type[ReadError | StagingError], context: str) -> Iterator[None]:
    """Raise a database's error as ``kind``, with ``context`` before the database's message.

    The driver's error is not kept, because its class can be missing in the process that gets it.
    """
    try:
        yield
    except Exception as error:
        if not is_from_database(error):
            raise
        raise kind(f"{context}: {describe_error(error)}") from None


@contextmanager
def report_with_own_type(context: str) -> Iterator[None]:
    """Raise a database's error as an OutputError that is also an instance of the driver's class."""
    try:
        yield
    except Exception as error:
        if not is_from_database(error):
            raise
        original = _unwrap(error)
        raise with_type_of(
            OutputError, f"{context}: {describe_error(error)}", original
        ) from original


def is_from_database(error: Exception) -> bool:
    """Return whether SQLAlchemy, a driver or the connection has raised an error."""
    if isinstance(error, sa.exc.SQLAlchemyError | OSError):
        return True
    # A driver's own cursor raises subclasses of the Error class that the DB-API requires.
    package = sys.modules.get(type(error).__module__.partition(".")[0])
    return hasattr(package, "apilevel")


def _unwrap(error: Exception) -> BaseException:
    """Return the driver's error. SQLAlchemy's wrapper adds the statement and all its values."""
    if isinstance(error, sa.exc.StatementError) and error.orig is not None:
        return error.orig
    return error


def describe_error(error: Exception) -> str:
    """Return the database's or the driver's own message."""
    original = _unwrap(error)
    # pg8000 passes the fields of the server's message in a dict.
    if original.args and isinstance(fields := original.args[0], dict):
        return redact("\n".join(fields[code] for code in "MDHW" if code in fields))
    return redact(str(original).strip())
