"""Identifies functions by name when an explicit cache version replaces the digest of their code.

A *name* consists of the functions' qualified names, their location, and the values bound to them:
the arguments of a ``partial``, the variables of a closure, or the attributes of an object. Names
that differ only in their locations and values form a *family*.
"""

from __future__ import annotations

import functools
import os
import sys
import types
from collections.abc import Mapping
from typing import Any, NamedTuple

import msgspec

from map_reduce.fingerprints.plain import digest_literal
from map_reduce.fingerprints.walk import NameWalk, read_cells
from map_reduce.pickling.ownership import MAIN_NAMES, THIS_LIBRARY, unwrap_transparent
from map_reduce.system.paths import real_path, relative_path
from map_reduce.util.environment import known_secrets

FOLDER_PART = "the project's folder"

WRAPPERS_MAX = 8
"""Maximum number of this library's wrappers to unwrap when searching for the user's function."""


class Name(NamedTuple):
    """The identity of a group of functions that have an explicit cache version.

    Attributes:
        exact: the digest of the functions' fingerprint, including the values of secrets.
        digest: the same digest without the values of secrets.
        title: the functions' qualified names, for display.
        places: the functions' project folder and files, by human-readable label.
        values: the values bound to the functions, by human-readable label.
        code: the fingerprint parts that the version replaces, without the values of secrets.
    """

    exact: bytes
    digest: bytes
    family: bytes
    title: str
    places: Mapping[str, str]
    values: Mapping[str, Any]
    code: Mapping[str, bytes]

    def digest_values(self) -> dict[str, bytes]:
        return {label: _digest_value(value) for label, value in self.values.items()}


def name_functions(
    functions: Mapping[str, Any],
    digests: tuple[bytes, bytes],
    common: bytes,
    code: Mapping[str, bytes],
    folder: str | None,
) -> Name | None:
    """Return the :class:`Name` of ``functions``, or None if all are generic ones such as ``len``.

    Args:
        digests: the name's ``exact`` and ``digest`` fields.
        common: a digest of everything else that the members of the name's family share.
        folder: the project folder, if it is part of the name.
    """
    places = {} if folder is None else {FOLDER_PART: folder}
    values: dict[str, Any] = {}
    titles = []
    family = [common]
    for role in sorted(functions):
        definition, bound = _find_user_function(functions[role])
        module = str(getattr(definition, "__module__", "builtins"))
        title = definition.__qualname__
        if folder is None and module.partition(".")[0] in (THIS_LIBRARY, *sys.stdlib_module_names):
            family.append(_digest_value(functions[role]))
            continue
        family.append(digest_literal((role, _list_seeds(functions[role]))))
        titles.append(f"`{title}`")
        values |= {f"{label} of `{title}`": value for label, value in bound.items()}
        # Lambdas have no name, so identify them by their bytecode.
        if title.endswith("<lambda>"):
            family.append(_digest_value(getattr(definition, "__code__", None)))
        file = getattr(sys.modules.get(module), "__file__", None)
        if file and folder is not None:
            places[f"the file of `{title}`"] = relative_path(real_path(file), folder)
        elif file and module in MAIN_NAMES:
            places["the script"] = os.path.basename(file)
    if not titles:
        return None
    return Name(
        *digests, digest_literal((titles, family)), " and ".join(titles), places, values, code
    )


def _digest_value(value: Any) -> bytes:
    walk = NameWalk(secrets=known_secrets())
    walk.add_part("a value", value)
    return digest_literal(sorted(walk.finish().items()))


def _find_user_function(value: Any, depth: int = 0) -> tuple[Any, dict[str, Any]]:
    """Like :func:`_split_callable`, but unwrap this library's wrappers to find the user's
    function."""
    definition, values = _split_callable(value)
    if _is_library_code(definition) and depth < WRAPPERS_MAX:
        for inner in filter(callable, values.values()):
            found = _find_user_function(inner, depth + 1)
            if not _is_library_code(found[0]):
                return found
    return definition, values


def _list_seeds(value: Any) -> list[int]:
    """Return the seeds in one of this library's wrappers. Cached results depend on the seed."""
    definition, values = _split_callable(value)
    if not _is_library_code(definition):
        return []
    library_objects = (bound for bound in values.values() if _is_library_code(type(bound)))
    return [bound.seed for bound in library_objects if hasattr(bound, "seed")]


def _is_library_code(definition: Any) -> bool:
    return str(getattr(definition, "__module__", "")).partition(".")[0] == THIS_LIBRARY


def _split_callable(value: Any) -> tuple[Any, dict[str, Any]]:
    """Split a callable into its underlying function or class, and the values bound to it."""
    value = unwrap_transparent(value)
    kind: Any = type(value)
    if issubclass(kind, functools.partial):
        definition, values = _split_callable(value.func)
        values |= {f"argument {number}": arg for number, arg in enumerate(value.args, 1)}
        return definition, values | _label("argument", value.keywords)
    if kind is types.MethodType:
        return _split_callable(value.__func__)[0], _list_attributes(value.__self__)
    if kind is types.FunctionType:
        return value, _label("variable", read_cells(value))
    if issubclass(kind, type | types.BuiltinFunctionType | functools._lru_cache_wrapper):
        return (value if hasattr(value, "__qualname__") else kind), {}
    return kind, _list_attributes(value)


def _list_attributes(value: Any) -> dict[str, Any]:
    if issubclass(type(value), msgspec.Struct):
        return _label("attribute", msgspec.structs.asdict(value))
    if issubclass(type(value), type):
        return {}
    return _label("attribute", vars(value) if type(value).__dictoffset__ else {})


def _label(kind: str, values: Mapping[str, Any]) -> dict[str, Any]:
    return {f"the {kind} `{name}`": value for name, value in values.items()}
