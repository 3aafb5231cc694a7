"""Repeats the script's imports of installed packages in a worker of the embedded node.

Functions can depend on a module that only the script imports, if that import registers something,
as ``sklearn.experimental.enable_iterative_imputer`` does. ``shipping/installed_imports.py`` selects
these modules. They are imported as late as possible, so that the user's code can patch first::

    1. the submodules of preloaded packages, unless they are postponed
    2. the job's functions, with the user's modules
    3. the submodules of the packages that step 2 has imported
    4. the initializer of a pool or an executor
    5. all other modules

The time that the imports take does not count against the timeout of a call.
"""

from __future__ import annotations

import contextlib
import importlib
import sys
import warnings
import zlib
from collections.abc import Container, Iterable, Iterator

from map_reduce.pickling import PROCESS, process_settings

IMPORT_S_MAX = 300.0
"""Extra time that a worker gets for the script's imports before its attempt times out."""

_pending: list[str] = []
_postponed: set[str] = set()


def postpone_packages(packages: Iterable[str]) -> None:
    """Import the other submodules of these preloaded packages only after the user's modules."""
    _postponed.update(packages)


def add_pending(compressed_names: bytes) -> None:
    """Queue the modules in ``Functions.modules`` for import."""
    if compressed_names:
        names = zlib.decompress(compressed_names).decode().split()
        _pending.extend(name for name in names if name not in sys.modules)


@contextlib.contextmanager
def function_loading_scope() -> Iterator[None]:
    """Import the pending modules before and after the ``with`` block, which loads the functions.

    This runs steps 1 and 3 of the module docstring, and also step 5 unless an initializer can
    follow.
    """
    if not _pending:
        yield
        return
    with _extended_deadline():
        _import_pending(new_packages=False, skipped=_postponed)
        yield
        _import_pending(new_packages=not PROCESS.defers_imports)


def import_deferred() -> None:
    """Import all remaining modules, after the initializer of a pool or an executor has run."""
    if _pending:
        with _extended_deadline():
            _import_pending(new_packages=True)


@contextlib.contextmanager
def _extended_deadline() -> Iterator[None]:
    PROCESS.restart_timeout(IMPORT_S_MAX)
    try:
        yield
    finally:
        PROCESS.restart_timeout(0.0)


def _import_pending(*, new_packages: bool, skipped: Container[str] = ()) -> None:
    """Import the pending modules whose top-level package is already loaded.

    If ``new_packages`` is true, import all pending modules. Packages in ``skipped`` stay pending.
    """
    names = [name for name in _pending if new_packages or name.partition(".")[0] in sys.modules]
    names = [name for name in names if name.partition(".")[0] not in skipped]
    if not names:
        return
    selected = set(names)
    _pending[:] = [name for name in _pending if name not in selected]
    # The script has already shown the warnings of these imports.
    with warnings.catch_warnings(), process_settings.preserve_randomness(has_run_user_code=True):
        warnings.simplefilter("ignore")
        for name in sorted(names, key=lambda name: name.count(".")):
            parent = name.rpartition(".")[0]
            if not parent or parent in sys.modules:
                _try_import(name)
    # Reapply the warning filters, because those for a package's own warning classes were skipped
    # until that package was imported. Do not overwrite the filters that an initializer has set.
    if PROCESS.warning_filters and not PROCESS.holds_values:
        process_settings.set_warnings(PROCESS.warning_filters)


def _try_import(name: str) -> None:
    """Import a module, and ignore any error.

    A function that needs the module gets the error when it imports the module itself.
    """
    try:
        importlib.import_module(name)
    except (Exception, SystemExit):  # noqa: BLE001  an import can raise anything
        # Leftover submodules would break the next import, even after the user's patch.
        for leftover in [*sys.modules]:
            if leftover.startswith(f"{name}."):
                del sys.modules[leftover]
