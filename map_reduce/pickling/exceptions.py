"""Pickles the exceptions that user code raises, so that they can be sent to the script.

Pickle recreates an exception by calling its class with its ``args``. That fails for the many
classes whose ``__init__`` takes different arguments, or only keyword arguments. This module instead
creates the exception without calling ``__init__``, and then sets its attributes, ``__cause__`` and
``__context__``. Only large or unpicklable parts are omitted.
"""

from __future__ import annotations

import io
import pickle
from typing import Any

from map_reduce import errors
from map_reduce.errors import (
    OF_PYTHON,
    attributes_of,
    give_attributes,
    made,
)
from map_reduce.pickling.constants import PROTOCOL
from map_reduce.pickling.pickler import Pickler

BYTES_MAX = 1 << 20
"""Maximum size of a pickled exception.

A larger exception is pickled without the parts that exceed ``PART_BYTES_MAX``.
"""

PART_BYTES_MAX = 1 << 16

_PICKLE_METHODS = ("__reduce__", "__reduce_ex__", "__getstate__", "__setstate__")

Chain = tuple[BaseException | None, BaseException | None, bool]
"""An exception's ``__cause__``, ``__context__`` and ``__suppress_context__``."""


def pickle_exception(error: BaseException) -> bytes:
    """Pickle as much of an exception as possible. Return b"" if it cannot be pickled at all.

    Exceptions such as ``SystemExit`` are not sent, because they would silently exit the client.
    Pools and executors do raise them in the script, and use :func:`pickle_exit`.
    """
    if not isinstance(error, Exception):
        return b""
    for kind in (_ExceptionPickler, _PartialExceptionPickler):
        data = _try_pickle(kind, error)
        if data is not None and len(data) <= BYTES_MAX and _is_loadable(data, type(error)):
            return data
    return b""


def pickle_exit(error: SystemExit) -> bytes:
    """Pickle a ``SystemExit`` with only its exit status or its message."""
    code = error.code if isinstance(error.code, int | None) else str(error)
    with io.BytesIO() as file:
        pickler = pickle.Pickler(file)
        # Ignore registered reducers, because tblib's reducer, which Dask registers, drops the code.
        pickler.dispatch_table = {}
        pickler.dump(SystemExit(code))
        return file.getvalue()


def _try_pickle(kind: type[_ExceptionPickler], value: Any) -> bytes | None:
    with io.BytesIO() as file:
        try:
            kind(file, protocol=PROTOCOL).dump(value)
        except Exception:  # noqa: BLE001  user classes can raise anything
            return None
        return file.getvalue()


def _is_loadable(data: bytes, kind: type) -> bool:
    try:
        return type(pickle.loads(data)) is kind
    except Exception:  # noqa: BLE001  user classes can raise anything
        return False


class _ExceptionPickler(Pickler):
    """Pickles exceptions with all their attributes, and respects custom pickling methods."""

    def reducer_override(self, value: Any) -> Any:
        if not isinstance(value, BaseException):
            return super().reducer_override(value)
        if any(_is_defined_in_python(type(value), method) for method in _PICKLE_METHODS):
            reduction = value.__reduce_ex__(PROTOCOL)
            if isinstance(reduction, tuple) and len(reduction) <= 3:
                make, arguments, *own_state = reduction
                return make, arguments, (own_state, _get_chain(value)), None, None, restore_own
            return reduction
        state = attributes_of(value), _get_chain(value)
        return made, (type(value), value.args), state, None, None, restore


class _PartialExceptionPickler(_ExceptionPickler):
    """Pickles exceptions without their large or unpicklable parts."""

    def reducer_override(self, value: Any) -> Any:
        if not isinstance(value, BaseException):
            return super().reducer_override(value)
        cause, context, suppressed = _get_chain(value)
        arguments = tuple(part if _is_sendable(part) else errors.shown(part) for part in value.args)
        attributes = {
            name: attribute
            for name, attribute in attributes_of(value).items()
            if _is_sendable(attribute)
        }
        # A custom __getattr__, as in HTTPError, can depend on the omitted attributes, so set them
        # to None.
        if hasattr(type(value), "__getattr__"):
            attributes = dict.fromkeys(attributes_of(value)) | attributes
        chain = cause, None if cause or suppressed else context, suppressed
        return made, (type(value), arguments), (attributes, chain), None, None, restore


def _get_chain(error: BaseException) -> Chain:
    return error.__cause__, error.__context__, error.__suppress_context__


def _is_defined_in_python(kind: type, name: str) -> bool:
    """Return whether a class's method comes from a class statement, rather than a built-in type."""
    base = next((base for base in kind.__mro__ if name in vars(base)), object)
    return bool(base.__flags__ & OF_PYTHON)


def _is_sendable(part: Any) -> bool:
    data = _try_pickle(_ExceptionPickler, part)
    return data is not None and len(data) <= PART_BYTES_MAX and _is_loadable(data, type(part))


def restore(error: BaseException, state: tuple[dict[str, Any], Chain]) -> None:
    """Set the attributes, cause and context of a recreated exception."""
    attributes, chain = state
    _set_chain(error, chain)
    give_attributes(error, attributes)


def restore_own(error: BaseException, state: tuple[list[Any], Chain]) -> None:
    """Set the cause, context and state of an exception that defines its own pickling methods."""
    reduction, chain = state
    _set_chain(error, chain)
    if reduction and reduction[0] is not None:
        error.__setstate__(reduction[0])


def _set_chain(error: BaseException, chain: Chain) -> None:
    for name, link in zip(("__cause__", "__context__", "__suppress_context__"), chain, strict=True):
        object.__setattr__(error, name, link)
