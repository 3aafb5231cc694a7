"""Reads and validates ``MAP_REDUCE_PRELOAD``, which names modules to import before workers fork."""

from __future__ import annotations

import importlib.util
import os
import sys

from map_reduce.errors import ConfigError
from map_reduce.pickling.ownership import is_user_file, is_user_module
from map_reduce.shipping.installed_imports import PYDANTIC_MODULES

PRELOAD_VARIABLE = "MAP_REDUCE_PRELOAD"


def read_named_modules() -> tuple[str, ...]:
    """Return the modules that the user has named, without importing them.

    Raises:
        ConfigError: a name does not belong to an installed package.
    """
    names = os.environ.get(PRELOAD_VARIABLE, "").replace(",", " ").split()
    for name in names:
        if problem := _find_problem(name):
            raise ConfigError(f"{PRELOAD_VARIABLE} names {name!r}, but {problem}")
    # "import pydantic" loads almost nothing, so add the modules that a model needs.
    if "pydantic" in names:
        names += sorted(PYDANTIC_MODULES)
    return tuple(dict.fromkeys(names))


def _find_problem(name: str) -> str:
    """Return the reason why a module cannot be preloaded, or "".

    Only the top-level package is checked, because finding a submodule would import its parent.
    """
    if not all(part.isidentifier() for part in name.split(".")):
        return "that is not a module name. Separate names with commas: urllib3,django.db.models"
    package = name.partition(".")[0]
    if package in sys.modules:
        is_own = is_user_module(sys.modules[package])
    elif (spec := importlib.util.find_spec(package)) is None:
        return f"no module {package!r} is installed. Check the spelling, and use its import name"
    else:
        is_own = spec.has_location and is_user_file(package, spec.origin or "")
    if is_own:
        return (
            "that is one of your own modules, which each worker must import itself. "
            "Name the installed packages that it imports instead"
        )
    return ""
