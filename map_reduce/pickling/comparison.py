"""Warns if a variable of an installed command has different values in the script and a worker.

``shipping/commands.py`` selects the variables. Only their digests are sent.
"""

from __future__ import annotations

import contextlib
import enum
import importlib
import inspect
import itertools
import re
import types
import zlib
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

from map_reduce.pickling import objects
from map_reduce.pickling.changes import ModuleChanges, patch_installed_modules
from map_reduce.pickling.import_hooks import when_imported
from map_reduce.util.user_warnings import warn

ENTRIES_MAX = 1000
"""Maximum number of elements to compare per value.

Beyond this limit, containers are compared only by length.
"""

_LEVELS_MAX = 5

_VALUE_MODULES = frozenset(
    ("datetime", "decimal", "fractions", "pathlib", "re", "uuid", "zoneinfo")
)
"""Modules whose objects are fully described by their ``repr``."""

_NAMESPACES = ("Namespace", "SimpleNamespace", "ConfigParser")

Digests = Mapping[str, Mapping[tuple[str, ...], int]]
"""Maps each module name to the digests of its variables, keyed by attribute path."""


def digest_state(value: Any, package: str) -> int:
    """Return a digest of a value that is the same in every process.

    The digest covers built-in data and instances of the classes in ``package``. For other objects,
    it covers only the type.
    """
    parts = itertools.islice(_describe(value, package, _LEVELS_MAX), ENTRIES_MAX)
    return zlib.crc32("\0".join(parts).encode("utf-8", "surrogatepass"))


def digest_variable(value: Any, package: str) -> int:
    """Return a digest for comparing a variable across processes. A mismatch causes only a
    warning."""
    # A pattern that was joined from a set has a different order in each process, so ignore the
    # order of its characters.
    if type(value) is re.Pattern:
        value = value.flags, sorted(value.pattern)
    elif type(value) is str and "(?" in value and "|" in value:
        # This looks like the source of such a pattern.
        value = sorted(value)
    return digest_state(value, package)


def _describe(value: Any, package: str, levels: int) -> Iterator[str]:
    kind: Any = type(value)
    root = str(kind.__module__).partition(".")[0]
    yield kind.__name__
    parts: Any = ()
    if kind in (str, bytes):
        yield repr((len(value), value[:ENTRIES_MAX]))
    elif kind is int:
        yield hex(value)
    elif kind in (bool, float, complex) or root in _VALUE_MODULES:
        yield "" if kind.__repr__ is object.__repr__ else repr(value)
    elif issubclass(kind, enum.Enum):
        yield str(value._name_)
    elif issubclass(kind, type | types.FunctionType):
        yield value.__qualname__
    elif issubclass(kind, set | frozenset):
        # The iteration order of a set differs between processes, so sort the members.
        members = value if levels and len(value) <= ENTRIES_MAX else ()
        yield str(len(value))
        yield from sorted("".join(_describe(member, package, 0)) for member in members)
    elif issubclass(kind, dict | list | tuple):
        yield str(len(value))
        parts = itertools.chain.from_iterable(value.items()) if issubclass(kind, dict) else value
    elif root == package or kind.__name__ in _NAMESPACES:
        parts = objects.attributes_and_slots(value)
    for part in parts if levels else ():
        yield from _describe(part, package, levels - 1)


def patch_and_compare_modules(changes: ModuleChanges, digests: Digests) -> None:
    """Patch installed modules, and after each import warn about variables that still differ."""
    changed = {name.partition(".")[0] for name in changes}
    for name in digests:
        # Import before patching, so that default arguments and copies get the unpatched values, as
        # they did in the script.
        if name.partition(".")[0] in changed:
            # If the import fails, any function that needs the module reports the error.
            with contextlib.suppress(ImportError):
                importlib.import_module(name)
    patch_installed_modules(changes)
    when_imported({name: partial(_compare, variables) for name, variables in digests.items()})


def _compare(variables: Mapping[tuple[str, ...], int], module: types.ModuleType) -> None:
    package = module.__name__.partition(".")[0]
    for path, digest in variables.items():
        value: Any = module
        for name in path:
            value = inspect.getattr_static(value, name, NotImplemented)
        if digest_variable(value, package) != digest:
            warn_about_difference((module.__name__, *path))


def warn_about_difference(path: tuple[str, ...]) -> None:
    """Warn that a variable, given as (module, *attributes), has a different value in workers."""
    warn(
        f"{'.'.join(path)} has a different value in the workers than in your program, because "
        f"{path[0].partition('.')[0]} is installed and workers import it afresh. If your function "
        "needs the program's value, pass it as an argument, for example with functools.partial",
        of_process=True,
    )
