"""Hooks that let any unpickler find a function or class that has moved since it was stored.

Pickle imports a module and reads an attribute. The hooks run only after one of these steps has
failed, and only then import the tables in ``migrations/former_names.py``. So they also work for a
plain ``pickle.load``, and cost nothing for current names.
"""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from types import ModuleType

_TABLES = "map_reduce.migrations.former_names"


def install_finder() -> None:
    """Serve the modules that no longer exist. The finder comes last, so it hides no real module."""
    sys.meta_path.append(_FormerModuleFinder())


def serve_former_names(module: str) -> None:
    """Give a module a ``__getattr__`` for the stored names that it no longer defines."""

    def __getattr__(name: str) -> object:
        # Tools probe every module for attributes such as __path__.
        if name.startswith("__"):
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return importlib.import_module(_TABLES).find_definition(module, name)

    vars(sys.modules[module])["__getattr__"] = __getattr__


class _FormerModuleFinder:
    """Creates an empty module for each former one (see :mod:`importlib.abc`)."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        # The optional C extension is the only missing module that the library itself imports.
        if not name.startswith("map_reduce.") or name == "map_reduce._kernel":
            return None
        if not importlib.import_module(_TABLES).is_stored_module(name):
            return None
        return ModuleSpec(name, self, is_package=True)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create an ordinary module."""

    def exec_module(self, module: ModuleType) -> None:
        serve_former_names(module.__name__)
