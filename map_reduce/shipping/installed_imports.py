"""Summarises the installed packages that the script has imported, and that a job uses."""

from __future__ import annotations

import os
import sys
import types
from collections import Counter
from collections.abc import Callable, Iterable

from map_reduce.messages.identifiers import digest_of
from map_reduce.pickling.ownership import DEPENDENCIES, MAIN_NAMES, THIS_LIBRARY, is_user_module
from map_reduce.util import environment

FEW_MODULES = 20
"""Importing fewer modules takes no time."""

_ALWAYS_IMPORTED = sys.stdlib_module_names | DEPENDENCIES | {THIS_LIBRARY, "cffi", "_cffi_backend"}

_IN_EVERY_JOB = sys.stdlib_module_names | MAIN_NAMES | {THIS_LIBRARY, "cloudpickle", "msgspec", ""}


def select_packages(modules: Iterable[str], is_sent: Callable[[str], bool]) -> set[str]:
    """Return the top-level names of those modules that nodes must have installed."""
    roots = {name.partition(".")[0] for name in modules} - _IN_EVERY_JOB
    return {root for root in roots if not (is_sent(root) or is_user_module(sys.modules.get(root)))}


def digest_of_imports() -> bytes:
    """Return a digest of the installed packages that the script has imported, and of what else the
    result of importing them depends on; b"" if that takes no time."""
    others = [
        root for name in [*sys.modules] if (root := name.partition(".")[0]) not in _ALWAYS_IMPORTED
    ]
    if len(others) < FEW_MODULES:
        return b""
    own = {root for root in {*others} if is_user_module(sys.modules.get(root))}
    packages = {*others} - own
    variables = environment.collect_variables(whole=False)
    return digest_of(repr((sorted(packages), sorted(own), sorted(variables.items()))).encode())


def list_packages_of_job(functions: bytes, installed: set[str], own: set[str]) -> list[str]:
    """Return the large installed packages that pickled functions and their modules name.

    Args:
        installed, own: as in ``UsedModules``. The first also has the packages that only other
            functions of these modules import, for which the job must not wait.
    """
    roots = {root for root in installed if root.encode() in functions}
    for name in own & sys.modules.keys():
        roots |= _find_named_packages(sys.modules[name])
    return select_large(roots)


def list_packages_of_script() -> list[str]:
    """Return the large installed packages whose modules, functions or classes the script names."""
    main = sys.modules.get("__main__")
    if main is None or _is_installed_program(main):
        return []  # a tool has started it, such as pytest
    return select_large(_find_named_packages(main))


def _find_named_packages(module: types.ModuleType) -> set[str]:
    modules = set()
    for value in [*getattr(module, "__dict__", {}).values()]:
        if type(value) is types.ModuleType:
            modules.add(value.__name__)
        elif issubclass(type(value), type | types.FunctionType):
            modules.add(str(value.__module__))
    return {name.partition(".")[0] for name in modules} - _ALWAYS_IMPORTED - MAIN_NAMES


def select_large(roots: set[str]) -> list[str]:
    """Return those of these packages that are installed, and slow to import."""
    if not roots:
        return []
    counts = Counter(name.partition(".")[0] for name in [*sys.modules])
    large = {root for root in roots if counts[root] >= FEW_MODULES} - _ALWAYS_IMPORTED
    return sorted(root for root in large if not is_user_module(sys.modules.get(root)))


def _is_installed_program(main: types.ModuleType) -> bool:
    """Whether it is a module of an installed package, or a command beside the interpreter."""
    if (spec := getattr(main, "__spec__", None)) is not None and spec.parent:
        return not is_user_module(sys.modules.get(spec.parent.partition(".")[0]))
    return os.path.dirname(getattr(main, "__file__", None) or "") == os.path.dirname(sys.executable)
