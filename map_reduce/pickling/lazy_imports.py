"""Runs the lazy imports of Python 3.15 that the functions of a job need.

``lazy import json`` puts a placeholder into the globals, which Python replaces when code first
reads that name. A placeholder cannot be pickled or compared with earlier runs. So the import runs
when a function that uses the name is sent by value or gets a fingerprint. The user's modules are
imported on the nodes, and their placeholders can stay.
"""

from __future__ import annotations

import operator
import sys
import types
from collections.abc import Collection
from typing import Any

from map_reduce.util.bytecode import global_names, inner_code

LAZY_IMPORT: Any = getattr(types, "LazyImportType", None)
"""The type of the placeholders."""


def read_global(namespace: Any, name: str) -> Any:
    """Return a global as code would see it; None if there is none."""
    value = namespace.get(name)
    if type(value) is LAZY_IMPORT:
        value = namespace[name] = value.resolve()
    return value


def run_lazy_imports(code: types.CodeType, namespace: dict[str, Any]) -> None:
    """Run the lazy imports of the globals that this code uses, and all code inside it."""
    if LAZY_IMPORT is not None:
        attributes = {name for part in inner_code(code) for name in part.co_names}
        for name in global_names(code):
            _import_submodules(read_global(namespace, name), attributes)


def _import_submodules(package: Any, names: Collection[str]) -> None:
    """``lazy import xml.dom`` imports ``dom`` only when code takes that attribute of ``xml``."""
    if type(package) is not types.ModuleType or "__path__" not in vars(package):
        return
    waiting = [f"{module}." for module in [*getattr(sys, "lazy_modules", ())]]
    for name in names:
        full_name = f"{package.__name__}.{name}"
        if any(module.startswith(f"{full_name}.") for module in waiting):
            inner = getattr(package, name, None)
            if inner is sys.modules.get(full_name):
                _import_submodules(inner, names)


def reduce_lazy_import(placeholder: Any) -> Any:
    """Send the imported object instead of its placeholder."""
    return operator.getitem, ((placeholder.resolve(),), 0)
