"""Resolves the lazy imports (Python 3.15) that a job's functions depend on.

``lazy import json`` binds a placeholder in the globals, which Python replaces on first access. A
placeholder cannot be pickled or compared with earlier runs. So the import is forced when a function
that uses the name is pickled by value or fingerprinted. The user's modules are imported on the
nodes, so their placeholders can stay unresolved.
"""

from __future__ import annotations

import operator
import sys
import types
from collections.abc import Collection
from typing import Any

from map_reduce.analysis.bytecode import global_names, inner_code

LAZY_IMPORT: Any = getattr(types, "LazyImportType", None)
"""The type of lazy import placeholders, or None before Python 3.15."""


def read_global(namespace: Any, name: str) -> Any:
    """Return the value of a global, resolving a lazy import. Return None if it is undefined."""
    value = namespace.get(name)
    if type(value) is LAZY_IMPORT:
        value = namespace[name] = value.resolve()
    return value


def run_lazy_imports(code: types.CodeType, namespace: dict[str, Any]) -> None:
    """Resolve the lazy imports among the globals that ``code`` and its nested code use."""
    if LAZY_IMPORT is not None:
        attributes = {name for part in inner_code(code) for name in part.co_names}
        for name in global_names(code):
            _import_submodules(read_global(namespace, name), attributes)


def _import_submodules(package: Any, names: Collection[str]) -> None:
    """Import the lazily imported submodules of ``package`` that appear in ``names``.

    ``lazy import xml.dom`` does not import ``dom`` until that attribute of ``xml`` is accessed.
    """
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
    """Reduce a lazy import placeholder to the object that it imports."""
    return operator.getitem, ((placeholder.resolve(),), 0)
