"""Pickles exceptions of user code for the script.

Pickle recreates an exception by calling its class with its ``args``. That fails for many classes:
their ``__init__`` takes other arguments, or only keywords. So here an exception is created without
a call, and then gets its attributes, its ``__cause__`` and its ``__context__``. Only parts that do
not pickle, or are large, are left out.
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
"""The limit for a pickled exception. Larger ones are sent in parts of up to ``PART_BYTES_MAX``."""

PART_BYTES_MAX = 1 << 16

_PICKLE_METHODS = ("__reduce__", "__reduce_ex__", "__getstate__", "__setstate__")

Chain = tuple[BaseException | None, BaseException | None, bool]
"""``__cause__``, ``__context__`` and ``__suppress_context__``."""


def pickle_exception(error: BaseException) -> bytes:
    """Pickle an exception as completely as possible; b"" if it is not possible.

    Exceptions that end programs are not sent: they would silently end the client.
    """
    if not isinstance(error, Exception):
        return b""
    for kind in (_ExceptionPickler, _PartialExceptionPickler):
        data = _try_pickle(kind, error)
        if data is not None and len(data) <= BYTES_MAX and _is_loadable(data, type(error)):
            return data
    return b""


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
    """Pickles exceptions with all their attributes, and in their own way if they have one."""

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
    """Pickles only the parts of an exception that can be pickled and are small."""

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
        if hasattr(type(value), "__getattr__"):  # it can look for them, as that of HTTPError does
            attributes = dict.fromkeys(attributes_of(value)) | attributes
        chain = cause, None if cause or suppressed else context, suppressed
        return made, (type(value), arguments), (attributes, chain), None, None, restore


def _get_chain(error: BaseException) -> Chain:
    return error.__cause__, error.__context__, error.__suppress_context__


def _is_defined_in_python(kind: type, name: str) -> bool:
    """Whether a class statement defined this method of the class, and not Python itself."""
    base = next((base for base in kind.__mro__ if name in vars(base)), object)
    return bool(base.__flags__ & OF_PYTHON)


def _is_sendable(part: Any) -> bool:
    data = _try_pickle(_ExceptionPickler, part)
    return data is not None and len(data) <= PART_BYTES_MAX and _is_loadable(data, type(part))


def restore(error: BaseException, state: tuple[dict[str, Any], Chain]) -> None:
    """Give a recreated exception its attributes and its chain."""
    attributes, chain = state
    _set_chain(error, chain)
    give_attributes(error, attributes)


def restore_own(error: BaseException, state: tuple[list[Any], Chain]) -> None:
    """Restore an exception that defines its own pickling, as pickle does, and set its chain."""
    reduction, chain = state
    _set_chain(error, chain)
    if reduction and reduction[0] is not None:
        error.__setstate__(reduction[0])


def _set_chain(error: BaseException, chain: Chain) -> None:
    for name, link in zip(("__cause__", "__context__", "__suppress_context__"), chain, strict=True):
        object.__setattr__(error, name, link)
