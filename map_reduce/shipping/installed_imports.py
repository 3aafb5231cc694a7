"""Determines which installed packages a job uses, which of them can be preloaded, and which of
their modules each worker imports."""

from __future__ import annotations

import linecache
import os
import sys
import types
from collections import Counter
from collections.abc import Callable, Iterable

from map_reduce.messages.identifiers import digest_of
from map_reduce.pickling.ownership import DEPENDENCIES, MAIN_NAMES, THIS_LIBRARY, is_user_module
from map_reduce.util import environment

PRELOADABLE_MODULES = frozenset(
    """
    numpy numpy.fft numpy.ma numpy.polynomial numpy.random
    pandas
    pyarrow pyarrow.compute pyarrow.csv pyarrow.dataset pyarrow.json pyarrow.pandas_compat
    pyarrow.parquet
    scipy scipy.cluster scipy.fft scipy.integrate scipy.interpolate scipy.io scipy.linalg
    scipy.ndimage scipy.optimize scipy.signal scipy.sparse scipy.spatial scipy.special scipy.stats
    sklearn sklearn.cluster sklearn.compose sklearn.datasets sklearn.decomposition sklearn.ensemble
    sklearn.feature_extraction sklearn.feature_selection sklearn.impute sklearn.linear_model
    sklearn.manifold sklearn.metrics sklearn.mixture sklearn.model_selection sklearn.naive_bayes
    sklearn.neighbors sklearn.neural_network sklearn.pipeline sklearn.preprocessing sklearn.svm
    sklearn.tree
    torch
    """.split()  # noqa: SIM905  a list would take a line for each name
)
"""The only modules that are imported before a worker has its job: they are slow to import, and
known to be fork-safe. Submodules are listed by name, because others import unrelated packages, as
``torch.utils.tensorboard`` does. ``tests/workers/test_preloadable_modules.py`` tests each entry."""

LARGE_PACKAGE_MODULES = 20
"""A package is large if it is preloadable, or if this many of its modules are loaded."""

_THREADED_PACKAGES = frozenset({"polars", "duckdb"})
"""Their import starts threads, so a function must be able to configure them before it."""

_ALWAYS_IMPORTED = sys.stdlib_module_names | DEPENDENCIES | {THIS_LIBRARY, "cffi", "_cffi_backend"}

_IN_EVERY_JOB = sys.stdlib_module_names | MAIN_NAMES | {THIS_LIBRARY, "cloudpickle", "msgspec", ""}


def select_packages(modules: Iterable[str], is_sent: Callable[[str], bool]) -> set[str]:
    """Return the top-level names of those modules that nodes must have installed."""
    roots = {name.partition(".")[0] for name in modules} - _IN_EVERY_JOB
    return {root for root in roots if not (is_sent(root) or is_user_module(sys.modules.get(root)))}


def digest_of_imports() -> bytes:
    """Return a digest of the installed packages that the script has imported, and of what else the
    result of importing them depends on; b"" if none of them can be preloaded."""
    if not select_preloadable(PRELOADABLE_MODULES):
        return b""
    others = {name.partition(".")[0] for name in [*sys.modules]} - _ALWAYS_IMPORTED
    own = {root for root in others if is_user_module(sys.modules.get(root))}
    packages = others - own
    variables = environment.collect_variables(whole=False)
    return digest_of(repr((sorted(packages), sorted(own), sorted(variables.items()))).encode())


def find_packages_of_job(functions: bytes, installed: set[str], own: set[str]) -> set[str]:
    """Return the packages that pickled functions and their modules name.

    Args:
        installed, own: as in ``UsedModules``. The first also has the packages that only other
            functions of these modules import, for which the job must not wait.
    """
    roots = {root for root in installed if root.encode() in functions}
    for name in own & sys.modules.keys():
        roots |= _find_named_packages(sys.modules[name])
    return roots


def list_modules_for_workers(job_packages: set[str]) -> list[str]:
    """Return the script's modules that a job can depend on without importing them: those of its
    large installed packages, and of the script's plugins for these packages."""
    roots = {name.partition(".")[0] for name in job_packages} - _ALWAYS_IMPORTED - MAIN_NAMES
    if not roots:
        return []
    loaded = {name: name.partition(".")[0] for name in [*sys.modules]}
    sizes = Counter(loaded.values())
    large = {
        root
        for root in (roots | _find_packages_of_script()) - _ALWAYS_IMPORTED - _THREADED_PACKAGES
        if (sizes[root] >= LARGE_PACKAGE_MODULES or root in PRELOADABLE_MODULES)
        and not is_user_module(sys.modules.get(root))
    }
    needed = large & roots
    # Most packages import NumPy without extending it.
    hosts = needed - {"numpy"}
    # A package that is larger than all of the job's together is too slow to import on suspicion.
    size_max = sum(sizes[root] for root in needed)
    candidates = {root for root in large - needed - PRELOADABLE_MODULES if sizes[root] <= size_max}
    for name, root in loaded.items():
        if root in candidates and _can_extend(sys.modules.get(name), hosts):
            candidates.remove(root)
            needed.add(root)
    return [name for name, root in loaded.items() if root in needed]


def _can_extend(module: types.ModuleType | None, hosts: set[str]) -> bool:
    """Whether a module imports one of these packages, or registers a codec."""
    named = _find_named_packages(module)
    lines = linecache.getlines(getattr(module, "__file__", None) or "") if "codecs" in named else []
    return bool(hosts & named) or any("codecs.register(" in line for line in lines)


def list_packages_of_script() -> list[str]:
    """Return the preloadable packages whose modules, functions or classes the script names."""
    return select_preloadable(_find_packages_of_script())


def _find_packages_of_script() -> set[str]:
    main = sys.modules.get("__main__")
    if main is None or _is_installed_program(main):
        return set()  # a tool has started it, such as pytest
    return _find_named_packages(main)


def _find_named_packages(module: types.ModuleType | None) -> set[str]:
    modules = set()
    for value in [*getattr(module, "__dict__", {}).values()]:
        if type(value) is types.ModuleType:
            modules.add(value.__name__)
        elif issubclass(type(value), type | types.FunctionType):
            modules.add(str(value.__module__))
    return {name.partition(".")[0] for name in modules}


def select_preloadable(names: Iterable[str]) -> list[str]:
    """Return the preloadable modules among these that the script has imported from an installed
    package."""
    imported = PRELOADABLE_MODULES.intersection(names) & sys.modules.keys()
    return sorted(name for name in imported if not is_user_module(sys.modules[name]))


def _is_installed_program(main: types.ModuleType) -> bool:
    """Whether it is a module of an installed package, or a command beside the interpreter."""
    if (spec := getattr(main, "__spec__", None)) is not None and spec.parent:
        return not is_user_module(sys.modules.get(spec.parent.partition(".")[0]))
    return os.path.dirname(getattr(main, "__file__", None) or "") == os.path.dirname(sys.executable)
