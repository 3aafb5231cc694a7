"""Pickles :mod:`ctypes` objects, which contain pointers that are valid in only one process."""

from __future__ import annotations

import operator
import sys
from collections.abc import Mapping
from typing import Any

from map_reduce.pickling.introspection import get_static_attribute

_USE_ERRNO = 8  # ctypes._FUNCFLAG_USE_ERRNO


def reduce_ctypes_type(value: Any, ctypes: Any) -> tuple[Any, tuple[Any, ...]] | None:
    """Reduce a derived ctypes type, such as an array or pointer type. Return None for others."""
    if value.__bases__ == (ctypes.Array,) and value.__name__.endswith(f"_Array_{value._length_}"):
        return operator.mul, (value._type_, value._length_)
    if value.__bases__ == (ctypes._Pointer,) and value.__name__.startswith("LP_"):
        return ctypes.POINTER, (value._type_,)
    if value.__qualname__ == "CFUNCTYPE.<locals>.CFunctionType":
        return ctypes.CFUNCTYPE, (value._restype_, *value._argtypes_)
    orders = "__ctype_le__", "__ctype_be__"
    native, swapped = orders if sys.byteorder == "little" else reversed(orders)
    if get_static_attribute(value, swapped) is value:
        return getattr, (getattr(value, native), swapped)
    return None


def reduce_library(value: Any) -> tuple[Any, ...]:
    """Reduce a ctypes library, including the function signatures that the script has declared."""
    flags = value._FuncPtr._flags_
    functions = [function for function in vars(value).values() if type(function) is value._FuncPtr]
    signatures = {function.__name__: _get_signature(function) for function in functions}
    arguments = type(value), value._name, bool(flags & _USE_ERRNO)
    return make_library, arguments, signatures, None, None, fill_library


def reduce_foreign_function(value: Any) -> tuple[Any, ...]:
    """Reduce a ctypes foreign function to its library, name and signature."""
    (library,) = value._objects.values()
    return getattr, (library, value.__name__), _get_signature(value), None, None, set_signature


def _get_signature(function: Any) -> tuple[Any, ...]:
    return function.argtypes, function.restype, getattr(function, "errcheck", None)


def make_library(kind: Any, name: str | None, use_errno: bool) -> Any:
    """Load a shared library with ctypes."""
    return kind(name, use_errno=use_errno)


def fill_library(library: Any, signatures: Mapping[str, tuple[Any, ...]]) -> None:
    """Set the signatures of a ctypes library's functions, given by function name."""
    for name, signature in signatures.items():
        set_signature(getattr(library, name), signature)


def set_signature(function: Any, signature: tuple[Any, ...]) -> None:
    """Set the ``argtypes``, ``restype`` and ``errcheck`` of a ctypes function."""
    function.argtypes, function.restype, check = signature
    if check is not None:
        function.errcheck = check


def order_structure_attributes(attributes: dict[str, Any]) -> dict[str, Any]:
    """Return a ctypes structure's class attributes without the generated field descriptors.

    ``_fields_`` comes last, because other attributes determine the layout of the fields.
    """
    kept = {k: value for k, value in attributes.items() if type(value).__name__ != "CField"}
    fields = kept.pop("_fields_")
    return {**kept, "_fields_": fields}
