"""Recognizes the errors after which a worker process can no longer work.

Any error can quote a log line or a remote server, so its text alone proves nothing. A pattern
counts only with evidence that this process has something that can break: a database driver's error
in the chain, a GPU library, or a ``per_worker`` value. An error of a remote service refutes it.

A function's own error can hide that evidence. Before a record is skipped, :func:`diagnose_wrapped`
therefore also inspects the wrapped error, and the connections that the function keeps.

The patterns are frozen. For any other error, users raise ``WorkerBrokenError``.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from enum import Enum, auto
from traceback import walk_tb
from typing import NamedTuple

from map_reduce.errors import WorkerBrokenError
from map_reduce.execution.diagnostics.error_causes import CHAIN_LENGTH_MAX
from map_reduce.execution.diagnostics.error_text import exception_chain
from map_reduce.pickling import PROCESS


class Symptom(Enum):
    """What an error says about the process in which it was raised."""

    NONE = auto()

    JUST_LOST = auto()
    """The connection was lost during this call, so the call started with a usable one."""

    AMBIGUOUS = auto()
    """The connection was lost, either during this call or earlier."""

    UNUSABLE = auto()
    """The connection was already unusable. Any earlier failure can have left it that way."""

    GPU = auto()
    """A GPU error that persists for the rest of the process's life."""


class Diagnosis(NamedTuple):
    """An error's symptom. It is weak if a ``per_worker`` value is the only evidence for it."""

    symptom: Symptom
    is_weak: bool = False


_ABORTED = (
    r"transaction (is|was|has been) (aborted|rolled back)|aborted transaction"
    r"|InFailedSqlTransaction|TransactionManagementError|PendingRollbackError"
)

_CLOSED = (
    r"(connection|cursor) (is |already )+closed|the connection is lost"
    r"|connection not available|closed (database|connection|cursor)"
    r"|database has been invalidated|Bad file descriptor|no connection to the server"
    r"|server has gone away|Communication link failure"
    r"|DP[IY]-\d+: not connected|^InterfaceError\s*\Z"
)

_DUCKDB_ABORTED = "TransactionContext Error: Current transaction is aborted"

_PATTERNS = {
    Symptom.UNUSABLE: f"{_ABORTED}|{_CLOSED}",
    Symptom.GPU: (
        r"(?<![a-z])(CUDA|HIP|cuDNN|NCCL)[ _]?(runtime )?error"
        r"(?!.*(out.of.memory|alloc|invalid.(conf|arg|value)|not.supported|bad.param))"
        r"|device-side assert\b|illegal memory access"
    ),
    Symptom.JUST_LOST: (
        r"terminating connection|server terminated abnormally|SSL (SYSCALL|connection)"
        r"|reset by peer|server during query|closed in the middle"
    ),
    Symptom.AMBIGUOUS: (
        r"closed the connection|lost connection|^not connected|BrokenPipeError"
        r"|connection (is |was |has been )?(closed|lost|dropped|broken|reset|not open)"
    ),
}

_REMOTE_CLIENTS = (
    r"(aiohttp|botocore|grpc|http|httpcore|httpx|pymongo|redis|requests|subprocess|urllib)\d?\b"
)
"""Packages whose errors concern another process, or that replace their lost connections."""

_REMOTE_ATTRIBUTE = "_map_reduce_is_remote"

_DRIVER_ERRORS = {
    *("DatabaseError", "InterfaceError", "OperationalError", "ProgrammingError"),
    *("PostgresError", "SQLAlchemyError"),
}
"""The exception classes of the DB-API, and the base classes of asyncpg and SQLAlchemy.

Many programs have their own ``InternalError``, and a driver's is also a ``DatabaseError``.
"""

_DATA_ERRORS = {"AssertionError", "DataError", "IntegrityError", "LookupError", "ValueError"}
"""Base classes of errors that often quote the record, which can contain any text."""

_DATA_SQLSTATES = ("22", "23")

_REJECTION_SQLSTATES = (*_DATA_SQLSTATES, "42")
"""Invalid data, a violated constraint, and a syntax error or a missing table."""

_GPU_LIBRARIES = (
    *("torch", "tensorflow", "jax", "paddle", "mxnet", "onnxruntime", "tensorrt", "ctranslate2"),
    *("cupy", "cuda", "numba.cuda", "pycuda", "rmm", "warp", "taichi", "faiss", "llama_cpp"),
)


def find_declaration(error: BaseException | None) -> WorkerBrokenError | None:
    """Return the ``WorkerBrokenError`` in an exception's chain, if there is one."""
    declarations = (link for link in exception_chain(error) if isinstance(link, WorkerBrokenError))
    return next(declarations, None)


def mark_as_remote(error: BaseException) -> BaseException:
    """Mark an error that a GPU process has raised. It says nothing about this process."""
    vars(error)[_REMOTE_ATTRIBUTE] = True
    return error


def diagnose(error: BaseException | None) -> Diagnosis:
    """Return the symptom of the earliest recognized error in an exception's chain."""
    related = [*_iter_related_errors(error)]
    if any(is_remote_error(link) or _REMOTE_ATTRIBUTE in vars(link) for link in related):
        return Diagnosis(Symptom.NONE)
    has_driver = any(map(_is_from_driver, related))
    for link in _iter_original_errors(error):
        symptom = _match(link)
        if symptom is Symptom.NONE:
            continue
        if symptom is Symptom.GPU:
            is_strong = any(name in sys.modules for name in _GPU_LIBRARIES)
            is_plausible = isinstance(link, RuntimeError)
        else:
            # Without a per_worker value, a connection rarely outlives its call.
            needs_value = symptom is Symptom.AMBIGUOUS or isinstance(link, OSError)
            # A broken pipe shows that the connection was already closed when the query was sent.
            needs_value &= not isinstance(link, BrokenPipeError)
            is_strong = has_driver and (PROCESS.holds_values or not needs_value)
            is_plausible = True
        if is_strong or (is_plausible and PROCESS.holds_values):
            return Diagnosis(symptom, is_weak=not is_strong)
    return Diagnosis(Symptom.NONE)


def diagnose_wrapped(error: BaseException | None, values: object = None) -> Diagnosis:
    """Like :func:`diagnose`, but also find the evidence that a function's own error hides.

    Args:
        values: an object that references the worker's ``per_worker`` values.
    """
    diagnosis = diagnose(error)
    if diagnosis.symptom is Symptom.NONE:
        wrapped = diagnose(_find_wrapped_driver_error(error))
        if wrapped.symptom is not Symptom.NONE and _can_keep_unusable_connection(error, values):
            return wrapped
    is_unproven = diagnosis in (Diagnosis(Symptom.NONE), Diagnosis(Symptom.UNUSABLE, is_weak=True))
    if is_unproven and _is_confirmed_by_connection(error, values):
        return Diagnosis(Symptom.UNUSABLE)
    return diagnosis


def _find_wrapped_driver_error(error: BaseException | None) -> BaseException | None:
    """Return the driver's error inside a wrapper with a status, like those of web applications."""
    has_status = False
    for link in _iter_related_errors(error):
        if _is_from_remote_client(link):
            return None
        if _is_from_driver(link):
            return link if has_status else None
        has_status |= _has_http_status(link)
    return None


def _can_keep_unusable_connection(error: BaseException | None, values: object) -> bool:
    """Return whether the function keeps a connection that is not known to be usable."""
    # Imported lazily, because few errors wrap a driver's error.
    from map_reduce.execution.diagnostics.connection_states import ConnectionState, iter_states

    return any(state is not ConnectionState.USABLE for state in iter_states(error, values))


def _is_confirmed_by_connection(error: BaseException | None, values: object) -> bool:
    """Return whether the function keeps a connection in the state that its error describes."""
    texts = [*map(_read_text, _iter_original_errors(error))]
    is_aborted = any(_contains(text, _ABORTED) for text in texts)
    is_closed = any(_contains(text, _CLOSED) for text in texts)
    if not (is_aborted or is_closed):
        return False
    # Imported lazily, because few errors have such a text.
    from map_reduce.execution.diagnostics.connection_states import ConnectionState, iter_states

    is_described = {
        ConnectionState.ABORTED: is_aborted,
        ConnectionState.CLOSED: is_closed,
        ConnectionState.BUSY: any(_DUCKDB_ABORTED in text for text in texts),
    }
    return any(map(is_described.get, iter_states(error, values)))


def mentions_broken_connection(error: BaseException | None) -> bool:
    """Return whether an error's diagnosis can depend on the connections that its function keeps."""
    symptoms = map(_match, _iter_related_errors(error))
    return any(symptom not in (Symptom.NONE, Symptom.GPU) for symptom in symptoms)


def is_aborted_transaction(error: BaseException | None) -> bool:
    """Return whether an error reports an aborted transaction, rather than a closed connection."""
    return any(_contains(_read_text(link), _ABORTED) for link in _iter_original_errors(error))


def is_rejected_statement(error: BaseException) -> bool:
    """Return whether a database has rejected a statement or its data, as it would in any worker."""
    return any(
        _has_base(link, _DATA_ERRORS) or _read_sqlstate(link).startswith(_REJECTION_SQLSTATES)
        for link in filter(_is_from_driver, exception_chain(error))
    )


def _read_sqlstate(error: BaseException) -> str:
    # The attribute is psycopg's and asyncpg's, then psycopg2's. pg8000 passes a dict.
    codes = [getattr(error, name, None) for name in ("sqlstate", "pgcode")]
    codes += (argument.get("C") for argument in error.args if type(argument) is dict)
    return next((code for code in codes if type(code) is str), "")


def _iter_related_errors(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error's whole chain, including the errors that ``raise … from None`` hides."""
    for _ in range(CHAIN_LENGTH_MAX):
        if error is None:
            return
        yield error
        error = error.__cause__ or error.__context__


def _iter_original_errors(error: BaseException | None) -> Iterator[BaseException]:
    """Yield the errors of a chain whose text can describe this process, earliest first."""
    is_known = False
    for link in reversed([*exception_chain(error)]):
        is_from_driver = _is_from_driver(link)
        is_about_data = _has_base(link, _DATA_ERRORS)
        # The wrapper of a known error only adds context, which often includes the record.
        is_wrapper = is_known and link.__cause__ is not None and not is_from_driver
        is_known = is_from_driver or is_about_data or is_wrapper
        if not (is_about_data or is_wrapper):
            yield link


def _match(error: BaseException) -> Symptom:
    text = _read_text(error)
    matches = (symptom for symptom, pattern in _PATTERNS.items() if _contains(text, pattern))
    return next(matches, Symptom.NONE)


def _contains(text: str, pattern: str) -> bool:
    return re.search(pattern, text, re.IGNORECASE | re.MULTILINE) is not None


def _read_text(error: BaseException) -> str:
    parts = [type(error).__name__]
    for argument in error.args:
        # pg8000 passes the fields of the server's message in a dict. "C" is the SQLSTATE.
        if type(argument) is not dict:
            parts.append(argument)
        elif not str(argument.get("C")).startswith(_DATA_SQLSTATES):
            parts += argument.values()
    return "\n".join(part for part in parts if type(part) is str)


def _has_base(error: BaseException, names: set[str]) -> bool:
    return any(base.__name__ in names for base in type(error).__mro__)


def _is_from_driver(error: BaseException) -> bool:
    module = sys.modules.get(str(type(error).__module__))
    return _has_base(error, _DRIVER_ERRORS) or "apilevel" in getattr(module, "__dict__", ())


def is_remote_error(error: BaseException) -> bool:
    """Return whether an error comes from an HTTP client, or from a similar one."""
    return _is_from_remote_client(error) or _has_http_status(error)


def _is_from_remote_client(error: BaseException) -> bool:
    modules = [base.__module__ for base in type(error).__mro__]
    # A client can also let a socket's built-in error escape.
    modules += (frame.f_globals.get("__name__", "") for frame, _ in walk_tb(error.__traceback__))
    return any(re.match(_REMOTE_CLIENTS, str(module)) for module in modules)


def _has_http_status(error: BaseException) -> bool:
    # Imported lazily, because that module imports ``email``.
    from map_reduce.util.retry_after import read_http_status

    try:
        return read_http_status(error) is not None
    except Exception:  # noqa: BLE001  a property of the user's class can raise anything
        return False
