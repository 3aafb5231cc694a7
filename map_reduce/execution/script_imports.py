"""Repeats the script's imports of installed packages in a worker of the embedded node.

Functions can depend on a module that only the script imports, if that import registers something,
as ``sklearn.experimental.enable_iterative_imputer`` does. ``shipping/installed_imports.py`` selects
these modules. They are imported as late as possible, so that the user's code can patch first::

    1. the submodules of preloaded packages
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
from collections.abc import Iterator

from map_reduce.pickling import PROCESS, process_settings

IMPORT_S_MAX = 300.0
"""The additional time that a worker gets for the imports, before its attempt times out."""

_pending: list[str] = []


def add_pending(compressed_names: bytes) -> None:
    """Queue the modules in ``Functions.modules`` for import."""
    if compressed_names:
        names = zlib.decompress(compressed_names).decode().split()
        _pending.extend(name for name in names if name not in sys.modules)


@contextlib.contextmanager
def loading_functions() -> Iterator[None]:
    """Run steps 1 and 3 around the block, and step 5 unless an initializer can follow."""
    if not _pending:
        yield
        return
    with _extended_deadline():
        _import_pending(new_packages=False)
        yield
        _import_pending(new_packages=not PROCESS.defers_imports)


def import_deferred() -> None:
    """Run step 5, after the initializer."""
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


def _import_pending(*, new_packages: bool) -> None:
    """Import the pending modules of the packages that are loaded, or of all packages."""
    names = [name for name in _pending if new_packages or name.partition(".")[0] in sys.modules]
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
    # Filters for a package's own warnings were skipped while that package was missing. Filters
    # that an initializer has set must stay.
    if PROCESS.warning_filters and not PROCESS.holds_values:
        process_settings.set_warnings(PROCESS.warning_filters)


def _try_import(name: str) -> None:
    """Import a module if possible. A function that needs it gets the error from its own import."""
    try:
        importlib.import_module(name)
    except (Exception, SystemExit):  # noqa: BLE001  an import can raise anything
        # Leftover submodules would break the next import, even after the user's patch.
        for leftover in [*sys.modules]:
            if leftover.startswith(f"{name}."):
                del sys.modules[leftover]
