"""Decides which modules are *user modules*, and therefore must be sent to the nodes.

Every node is expected to have the standard library, this library and its dependencies, extension
modules (which cannot be sent), and installed packages. Everything else is user code: the script,
the modules next to it, editable installs, dynamically created modules, notebooks and consoles.

A module counts as installed if it is in one of this interpreter's site folders, or in the folder
where this library is installed. A package elsewhere also counts as installed if it has the metadata
that ``pip install --target`` writes, unless it is inside the user's project and thus part of it.
The name of a folder does not matter.
"""

from __future__ import annotations

import functools
import importlib.machinery
import os
import site
import sys
import types
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from map_reduce.pickling.working_folder import current_folder

_NO_FOLDER = os.path.join(os.devnull, "")
"""Placeholder for a deleted working folder. No file path starts with it."""

THIS_LIBRARY = __name__.partition(".")[0]

PER_WORKER_MODULE = "map_reduce.workers.per_worker"
"""Name of the module that defines ``per_worker``. Most scripts never need to import it."""

ON_GPU_MODULE = "map_reduce.pickling.gpu_function"
"""The same for ``on_gpu``."""


DEPENDENCIES = frozenset(
    {"chardet", "cloudpickle", "msgspec", "tqdm", "Pyro4", "serpent", "cryptography", "psutil"}
)


MAIN_NAMES = frozenset({"__main__", "__mp_main__"})


EXTENSION_SUFFIXES = tuple(importlib.machinery.EXTENSION_SUFFIXES)


def is_user_module(module: object) -> bool:
    """Return whether a module is user code, as opposed to an installed or standard module.

    Returns False for entries of ``sys.modules`` that are not modules.
    """
    if not isinstance(module, types.ModuleType):
        return False
    name = str(module.__name__)
    if name in MAIN_NAMES:
        return True
    root = name.partition(".")[0]
    if root == THIS_LIBRARY or root in DEPENDENCIES or name in sys.builtin_module_names:
        return False
    file = getattr(module, "__file__", None)
    # The class of torch.classes and torch.ops gives them a relative path that does not exist.
    if isinstance(file, str) and ("__file__" in vars(module) or os.path.isabs(file)):
        return is_user_file(name, file)
    folders = package_folders(module)
    # This is a namespace package.
    if folders:
        return all(is_user_file(name, os.path.join(folder, "__init__.py")) for folder in folders)
    # A submodule that its package creates dynamically, such as six.moves, belongs to that package.
    if root != name:
        return is_user_module(sys.modules.get(root))
    # Frozen modules have a spec, but dynamically created modules do not.
    return getattr(module, "__spec__", None) is None


def package_folders(module: types.ModuleType) -> list[str]:
    """Return a package's ``__path__`` as a list, which is empty for a plain module."""
    # A module's __getattr__ can return an object for every name, as in torch.classes.
    folders = getattr(module, "__path__", None)
    return [*map(str, folders)] if isinstance(folders, Iterable) else []


@functools.lru_cache(maxsize=1 << 14)
def is_user_file(name: str, file: str) -> bool:
    """Return whether the module ``name``, located at ``file``, is user code."""
    if file.endswith(EXTENSION_SUFFIXES) or file.startswith("<frozen"):
        return False
    path = os.path.abspath(file)
    folder = _import_root(name, path)
    if folder in install_folders():
        return False
    project = project_folder()
    library = _standard_library()
    if path.startswith(library):
        # The user's project can itself be inside the standard library's folder.
        return project.startswith(library) and path.startswith(project)
    top = name.partition(".")[0]
    if not _is_pip_installed(folder, top):
        return True
    in_project = os.path.join(folder, "").startswith(project)
    return in_project and not _has_extension_modules(os.path.join(folder, top))


def _import_root(name: str, path: str) -> str:
    """Return the ``sys.path`` folder from which a module was imported."""
    parts = name.count(".") + 1
    if os.path.basename(path).startswith("__init__."):
        parts += 1
    for _ in range(parts):
        path = os.path.dirname(path)
    return path


@functools.cache
def install_folders() -> frozenset[str]:
    """Return the folders that contain installed packages."""
    folders = {*site.getsitepackages(), site.getusersitepackages()}
    library_root = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
    if _is_pip_installed(library_root, THIS_LIBRARY):
        folders.add(library_root)
    return frozenset(folders | {os.path.realpath(folder) for folder in folders})


@functools.cache
def project_folder() -> str:
    """Return the script's folder, with a trailing separator.

    Without a script, return the working folder. A standard library tool, as in
    ``python -m unittest``, does not count as a script.
    """
    main = sys.modules.get("__main__")
    script = getattr(main, "__file__", None)
    spec = getattr(main, "__spec__", None)
    is_tool = spec is not None and spec.name.partition(".")[0] in sys.stdlib_module_names
    if is_tool or not isinstance(script, str):
        return os.path.join(current_folder(), "") or _NO_FOLDER
    return os.path.join(os.path.dirname(os.path.abspath(script)), "")


@functools.lru_cache(maxsize=1 << 10)
def _is_pip_installed(folder: str, top: str) -> bool:
    """Return whether a ``RECORD`` file in ``folder`` lists the package or module ``top``."""
    records = [*_dist_info_folders(folder)]
    # The metadata folder is usually named after the package, so check that one first.
    records.sort(key=lambda record: not os.path.basename(record).lower().startswith(top.lower()))
    wanted = (f"{top}/", f"{top}.py,")
    for record in records:
        try:
            with open(os.path.join(record, "RECORD"), encoding="utf-8") as lines:
                if any(line.startswith(wanted) for line in lines):
                    return True
        except OSError:
            # Installers other than pip do not always write a RECORD file.
            continue
    return False


def _dist_info_folders(folder: str) -> Iterator[str]:
    try:
        with os.scandir(folder) as entries:
            yield from (entry.path for entry in entries if entry.name.endswith(".dist-info"))
    except OSError:
        # The folder is inside a zip file.
        return


def _has_extension_modules(package: str) -> bool:
    return any(
        name.endswith(EXTENSION_SUFFIXES) for _, _, names in os.walk(package) for name in names
    )


@functools.cache
def _standard_library() -> tuple[str, ...]:
    folders = {os.path.dirname(os.__file__)}
    zipped = f"python{sys.version_info[0]}{sys.version_info[1]}.zip"
    folders |= {entry for entry in sys.path if os.path.basename(entry) == zipped}
    both = folders | {os.path.realpath(folder) for folder in folders}
    return tuple(os.path.join(folder, "") for folder in both)


def find_customizing_packages(value: type) -> set[str]:
    """Return the installed packages that customize a class via a metaclass or subclass hook.

    Importing the class's module recreates the data that such a package stores in the class, such as
    SQLAlchemy's tables and mappers.
    """
    metaclass: type = type(value)
    classes = [*metaclass.__mro__]
    classes += [base for base in value.__mro__[1:] if "__init_subclass__" in vars(base)]
    installed = (cls for cls in classes if not is_user_module(sys.modules.get(cls.__module__)))
    return {str(cls.__module__).partition(".")[0] for cls in installed} - sys.stdlib_module_names


def is_user_class(value: type) -> bool:
    """Return whether a class is defined in user code."""
    module = sys.modules.get(value.__module__)
    return module is None or is_user_module(module)


def find_import_site() -> tuple[str, int] | None:
    """Return the innermost module that this thread is importing, and its current line number.

    Returns None if no import is in progress. The script itself does not count.
    """
    frame: types.FrameType | None = sys._getframe()
    while frame is not None:
        if frame.f_code.co_name == "<module>":
            name = frame.f_globals.get("__name__", "")
            is_module = getattr(sys.modules.get(name), "__dict__", None) is frame.f_globals
            if is_module and name not in MAIN_NAMES:
                return name, frame.f_lineno
        frame = frame.f_back
    return None


class TransparentWrapper:
    """Base class of this library's wrappers that have the cache key of the function inside them."""

    __wrapped__: Callable[..., Any]


class BuiltinWrapper(TransparentWrapper):
    """Base class of this library's replacements for built-in functions (``file_calls.py``)."""


def unwrap_transparent(value: Any) -> Any:
    """Return the function inside a :class:`TransparentWrapper`, or any other value unchanged."""
    return value.__wrapped__ if issubclass(type(value), TransparentWrapper) else value


def unwrap_watched(value: Any) -> Any:
    """Return the built-in function that a value wraps, or any other value unchanged."""
    return value.__wrapped__ if issubclass(type(value), BuiltinWrapper) else value
