"""Summarises the installed packages that the script has imported, and that a job uses."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable, Iterable

from map_reduce.messages.identifiers import digest_of
from map_reduce.pickling.ownership import DEPENDENCIES, MAIN_NAMES, THIS_LIBRARY, is_user_module
from map_reduce.util import environment

FEW_MODULES, MANY_MODULES = 20, 700
"""Importing fewer modules takes no time; importing many takes seconds."""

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


def slow_imports(functions: bytes) -> bytes:
    """Return the names of installed packages that the pickled functions name, if importing them
    takes seconds: b"scipy torch"."""
    if len(sys.modules) < MANY_MODULES:
        return b""
    modules = Counter(name.partition(".")[0] for name in [*sys.modules])
    large = {root: count for root, count in modules.items() if count >= FEW_MODULES}
    named = {
        root: count
        for root, count in large.items()
        if root not in _ALWAYS_IMPORTED
        and not is_user_module(sys.modules.get(root))
        and root.encode() in functions
    }
    return " ".join(sorted(named)).encode() if sum(named.values()) >= MANY_MODULES else b""
