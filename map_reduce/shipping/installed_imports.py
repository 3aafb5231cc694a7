"""Determines which installed packages a job uses, and which modules workers preload or import."""

from __future__ import annotations

import linecache
import os
import sys
import types
from collections import Counter
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from map_reduce.messages.identifiers import digest_of
from map_reduce.pickling.ownership import DEPENDENCIES, MAIN_NAMES, THIS_LIBRARY, is_user_module
from map_reduce.util import environment

if TYPE_CHECKING:
    from map_reduce.shipping.modules import UsedModules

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
"""Modules that may be imported before a worker receives its job.

They are slow to import and known to be fork-safe. Submodules are listed explicitly because some,
such as ``torch.utils.tensorboard``, import unrelated packages.
``tests/workers/test_preloadable_modules.py`` tests each entry.
"""

_PLOTTING_MODULES = frozenset({"matplotlib", "matplotlib.figure", "matplotlib.pyplot", "seaborn"})

CONFIGURABLE_MODULES = _PLOTTING_MODULES.union(
    ["anthropic", "boto3", "google.genai", "openai", "openai.resources"]
)
"""Slow, fork-safe modules that user code must be able to configure before their import.

A worker starts with exactly those that its job requests (:func:`request_configurable`).
``tests/workers/test_preloadable_modules.py`` tests each entry.
"""

PYDANTIC_PLUGIN_LOADER = "pydantic.plugin._loader"

PYDANTIC_MODULES = frozenset(
    {"pydantic", "pydantic.fields", "pydantic.main", PYDANTIC_PLUGIN_LOADER}
)
"""The modules that pydantic imports to define a model. ``pydantic_imports.py`` requests them."""

REQUESTED_MODULES = CONFIGURABLE_MODULES | PYDANTIC_MODULES
"""All modules that are preloaded only for the jobs that request them."""

LISTED_PACKAGES = {name.partition(".")[0] for name in PRELOADABLE_MODULES | CONFIGURABLE_MODULES}

NEUTRAL_PACKAGES = LISTED_PACKAGES.union(
    """
    PIL aiohttp annotated_types backoff botocore bs4 cycler dateutil dotenv httpx httpx2 jinja2
    joblib loguru mpl_toolkits orjson pydantic pydantic_core pytz requests rich tenacity tiktoken
    tqdm typing_extensions yaml
    """.split()  # noqa: SIM905  as above
)
"""Common packages that do not configure any of the ``CONFIGURABLE_MODULES`` on import."""

PREPARATION_MODULE = "map_reduce.workers.preparation"
"""A module whose presence in a job's pickle shows that the job can have an initializer."""

_REQUEST_MARKER = b" configurable: "

LARGE_PACKAGE_MODULES = 20
"""Minimum number of loaded modules for a package to count as large.

Preloadable packages always count as large.
"""

THREADED_PACKAGES = frozenset({"polars", "duckdb"})
"""Packages that start threads on import, so user code must be able to configure them first."""

_ALWAYS_IMPORTED = sys.stdlib_module_names | DEPENDENCIES | {THIS_LIBRARY, "cffi", "_cffi_backend"}

_IN_EVERY_JOB = sys.stdlib_module_names | MAIN_NAMES | {THIS_LIBRARY, "cloudpickle", "msgspec", ""}


def select_packages(modules: Iterable[str], is_sent: Callable[[str], bool]) -> set[str]:
    """Return the top-level packages of these modules that must be installed on the nodes."""
    roots = {name.partition(".")[0] for name in modules} - _IN_EVERY_JOB
    return {root for root in roots if not (is_sent(root) or is_user_module(sys.modules.get(root)))}


def digest_of_imports() -> bytes:
    """Return a digest of the script's imported packages and of the environment that affects them.

    Returns ``b""`` if none of the packages can be preloaded.
    """
    if not select_preloadable(PRELOADABLE_MODULES):
        return b""
    others = {name.partition(".")[0] for name in [*sys.modules]} - _ALWAYS_IMPORTED
    own = {root for root in others if is_user_module(sys.modules.get(root))}
    packages = others - own
    variables = environment.collect_variables(whole=False)
    return digest_of(repr((sorted(packages), sorted(own), sorted(variables.items()))).encode())


def request_configurable(
    used: UsedModules, worker_modules: Iterable[str], private: bool, pydantic: Iterable[str] = ()
) -> bytes:
    """Return the suffix of ``Functions.imports`` that requests configurable modules, or ``b""``.

    A job requests only modules that its workers would import anyway before they run user code.
    The request ends with a digest of the environment in which they must be imported.

    Args:
        worker_modules: the result of :func:`list_modules_for_workers`, on an embedded node.
        private: whether workers get all of the script's environment variables.
        pydantic: the modules of pydantic to request as well (``pydantic_imports.py``).
    """
    names = _select_configurable(used, worker_modules, private).union(pydantic)
    if not names:
        return b""
    return _REQUEST_MARKER + " ".join(sorted(names)).encode() + digest_environment(private)


def _select_configurable(
    used: UsedModules, worker_modules: Iterable[str], private: bool
) -> set[str]:
    patched = {name.partition(".")[0] for name in used.patched}
    if used.own or used.installed - NEUTRAL_PACKAGES or patched - LISTED_PACKAGES:
        return set()
    names = {
        name.rsplit(".", levels)[0]
        for name in used.pickled
        for levels in range(name.count(".") + 1)
    }
    if PREPARATION_MODULE not in names:
        names.update(worker_modules)
    names &= CONFIGURABLE_MODULES
    # Matplotlib reads its settings, styles and font list on import, so a fork server would miss
    # later changes. A cluster's fork servers outlive the script, which cannot inspect their files.
    if names & _PLOTTING_MODULES and (not private or _has_matplotlib_settings()):
        names -= _PLOTTING_MODULES
    return names


def _has_matplotlib_settings() -> bool:
    """Return whether the user has settings or styles where Matplotlib looks for them on Linux."""
    configs = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    folder = os.environ.get("MPLCONFIGDIR") or f"{configs}/matplotlib"
    paths = ["matplotlibrc", f"{folder}/matplotlibrc", f"{folder}/stylelib"]
    return "MATPLOTLIBRC" in os.environ or any(map(os.path.exists, paths))


def digest_environment(private: bool) -> bytes:
    """Return the end of a request: a space, and a digest of the variables that workers get."""
    variables = sorted(environment.collect_variables(whole=private).items())
    return b" " + digest_of(repr(variables).encode()).hex().encode()


def split_request(imports: bytes) -> tuple[bytes, bytes]:
    """Split ``Functions.imports`` before its request for configurable modules, if it has one."""
    base, marker, rest = imports.partition(_REQUEST_MARKER)
    return base, marker + rest


def find_requested_modules(imports: bytes) -> set[str]:
    """Return the configurable modules that ``Functions.imports`` requests."""
    words = imports.split()
    return {name for name in REQUESTED_MODULES if name.encode() in words}


def find_job_packages(functions: bytes, installed: set[str], own: set[str]) -> set[str]:
    """Return the installed packages that the pickled functions and their modules refer to.

    Args:
        installed, own: see ``UsedModules``. ``installed`` also contains packages that are imported
            only by other functions of these modules, and the job must not wait for those imports.
    """
    roots = {root for root in installed if root.encode() in functions}
    for name in own & sys.modules.keys():
        roots |= _find_named_packages(sys.modules[name])
    return roots


def list_modules_for_workers(job_packages: set[str]) -> list[str]:
    """Return the modules that the script has loaded and that a job might implicitly rely on.

    These are the modules of the job's large installed packages, and of any plugins for those
    packages that the script has imported.
    """
    roots = {name.partition(".")[0] for name in job_packages} - _ALWAYS_IMPORTED - MAIN_NAMES
    if not roots:
        return []
    loaded = {name: name.partition(".")[0] for name in [*sys.modules]}
    sizes = Counter(loaded.values())
    large = {
        root
        for root in (roots | _find_script_packages()) - _ALWAYS_IMPORTED - THREADED_PACKAGES
        if (sizes[root] >= LARGE_PACKAGE_MODULES or root in PRELOADABLE_MODULES)
        and not is_user_module(sys.modules.get(root))
    }
    needed = large & roots
    # Most packages import NumPy without extending it.
    hosts = needed - {"numpy"}
    # A package that is larger than all of the job's packages combined is too slow to import
    # speculatively.
    size_max = sum(sizes[root] for root in needed)
    candidates = {root for root in large - needed - PRELOADABLE_MODULES if sizes[root] <= size_max}
    for name, root in loaded.items():
        if root in candidates and _may_extend_packages(sys.modules.get(name), hosts):
            candidates.remove(root)
            needed.add(root)
    return [name for name, root in loaded.items() if root in needed]


def _may_extend_packages(module: types.ModuleType | None, hosts: set[str]) -> bool:
    """Return whether a module imports one of the ``hosts`` packages or registers a codec."""
    named = _find_named_packages(module)
    lines = linecache.getlines(getattr(module, "__file__", None) or "") if "codecs" in named else []
    return bool(hosts & named) or any("codecs.register(" in line for line in lines)


def list_preloadable_packages() -> list[str]:
    """Return the preloadable packages whose modules, functions or classes the script refers to."""
    return select_preloadable(_find_script_packages())


def _find_script_packages() -> set[str]:
    main = sys.modules.get("__main__")
    if main is None or _is_installed_program(main):
        # The main module is a tool such as pytest, not the user's script.
        return set()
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
    """Filter module names to the preloadable ones that were imported from installed packages."""
    imported = PRELOADABLE_MODULES.intersection(names) & sys.modules.keys()
    return sorted(name for name in imported if not is_user_module(sys.modules[name]))


def _is_installed_program(main: types.ModuleType) -> bool:
    """Return whether ``__main__`` belongs to an installed package or is a console script."""
    if (spec := getattr(main, "__spec__", None)) is not None and spec.parent:
        return not is_user_module(sys.modules.get(spec.parent.partition(".")[0]))
    return os.path.dirname(getattr(main, "__file__", None) or "") == os.path.dirname(sys.executable)
