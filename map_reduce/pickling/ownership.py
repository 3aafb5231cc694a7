"""Decides which modules are the user's own, and so have to be sent to the nodes.

Every node is expected to have Python itself, this library
with its dependencies, compiled code (which cannot be sent), and installed packages. Everything else
is the user's own: the script, the modules beside it, packages installed in editable form, modules
made at run time, notebooks, consoles.

A module counts as installed if it is in a folder into which this interpreter installs packages, or
into which this library was installed. Elsewhere, ``pip install --target`` leaves a record beside
its packages: such a package also counts as installed, unless it is inside the user's project,
because then it is part of that. The name of a folder does not matter.
"""

from __future__ import annotations

import functools
import importlib.machinery
import os
import site
import sys
import types
from collections.abc import Iterator

from map_reduce.pickling.working_folder import current_folder

_NO_FOLDER = os.path.join(os.devnull, "")
"""No file is below this path. It stands for a current folder that was deleted."""

THIS_LIBRARY = __name__.partition(".")[0]


DEPENDENCIES = frozenset(
    {"cloudpickle", "msgspec", "tqdm", "Pyro4", "serpent", "cryptography", "psutil"}
)


MAIN_NAMES = frozenset({"__main__", "__mp_main__"})


EXTENSION_SUFFIXES = tuple(importlib.machinery.EXTENSION_SUFFIXES)


def is_user_module(module: object) -> bool:
    """Whether the module is the user's own.

    False also for objects in ``sys.modules`` that are not modules.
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
    if isinstance(file, str):
        return is_user_file(name, file)
    folders = package_folders(module)
    if folders:  # a namespace package
        return all(is_user_file(name, os.path.join(folder, "__init__.py")) for folder in folders)
    if root != name:  # made at run time by a package, such as six.moves
        return is_user_module(sys.modules.get(root))
    return getattr(module, "__spec__", None) is None  # frozen modules have one


def package_folders(module: types.ModuleType) -> list[str]:
    """Return the folders in which a package looks for its modules; empty for other modules."""
    return [str(folder) for folder in getattr(module, "__path__", None) or ()]


@functools.lru_cache(maxsize=1 << 14)
def is_user_file(name: str, file: str) -> bool:
    """Whether the module ``name`` with this file is the user's own."""
    if file.endswith(EXTENSION_SUFFIXES) or file.startswith("<frozen"):
        return False
    path = os.path.abspath(file)
    folder = _import_root(name, path)
    if folder in install_folders():
        return False
    project = project_folder()
    library = _standard_library()
    if path.startswith(library):
        # A project can be inside this folder.
        return project.startswith(library) and path.startswith(project)
    top = name.partition(".")[0]
    if not _is_pip_installed(folder, top):
        return True
    in_project = os.path.join(folder, "").startswith(project)
    return in_project and not _has_compiled_parts(os.path.join(folder, top))


def _import_root(name: str, path: str) -> str:
    """Return the folder on the import path in which the module was found."""
    parts = name.count(".") + 1
    if os.path.basename(path).startswith("__init__."):
        parts += 1
    for _ in range(parts):
        path = os.path.dirname(path)
    return path


@functools.cache
def install_folders() -> frozenset[str]:
    """Return the folders that hold installed packages."""
    folders = {*site.getsitepackages(), site.getusersitepackages()}
    library_root = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
    if _is_pip_installed(library_root, THIS_LIBRARY):
        folders.add(library_root)
    return frozenset(folders | {os.path.realpath(folder) for folder in folders})


@functools.cache
def project_folder() -> str:
    """Return the script's folder or, without a script, the current folder; it ends with a
    separator. A tool of Python, as in ``python -m unittest``, is not the script."""
    main = sys.modules.get("__main__")
    script = getattr(main, "__file__", None)
    spec = getattr(main, "__spec__", None)
    is_tool = spec is not None and spec.name.partition(".")[0] in sys.stdlib_module_names
    if is_tool or not isinstance(script, str):
        return os.path.join(current_folder(), "") or _NO_FOLDER
    return os.path.join(os.path.dirname(os.path.abspath(script)), "")


@functools.lru_cache(maxsize=1 << 10)
def _is_pip_installed(folder: str, top: str) -> bool:
    """Whether pip has a record of the package or module ``top`` in this folder."""
    records = [*_dist_info_folders(folder)]
    # The record usually has the package's name, so that one is read first.
    records.sort(key=lambda record: not os.path.basename(record).lower().startswith(top.lower()))
    wanted = (f"{top}/", f"{top}.py,")
    for record in records:
        try:
            with open(os.path.join(record, "RECORD"), encoding="utf-8") as lines:
                if any(line.startswith(wanted) for line in lines):
                    return True
        except OSError:
            continue  # a package that another installer has put there
    return False


def _dist_info_folders(folder: str) -> Iterator[str]:
    try:
        with os.scandir(folder) as entries:
            yield from (entry.path for entry in entries if entry.name.endswith(".dist-info"))
    except OSError:
        return  # inside a zip file


def _has_compiled_parts(package: str) -> bool:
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


def managing_packages(value: type) -> set[str]:
    """Return the installed packages that make classes like this one in their own way. The import
    makes anew what they keep in such a class, such as the tables and mappers of SQLAlchemy."""
    metaclass: type = type(value)
    classes = [*metaclass.__mro__]
    classes += [base for base in value.__mro__[1:] if "__init_subclass__" in vars(base)]
    installed = (cls for cls in classes if not is_user_module(sys.modules.get(cls.__module__)))
    return {str(cls.__module__).partition(".")[0] for cls in installed} - sys.stdlib_module_names


def is_user_class(value: type) -> bool:
    """Whether the user's own code defines the class."""
    module = sys.modules.get(value.__module__)
    return module is None or is_user_module(module)


def find_import_site() -> tuple[str, int] | None:
    """Return the innermost module that this thread is importing, and the line that it has reached;
    None if there is none. The script does not count."""
    frame: types.FrameType | None = sys._getframe()
    while frame is not None:
        if frame.f_code.co_name == "<module>":
            name = frame.f_globals.get("__name__", "")
            is_module = getattr(sys.modules.get(name), "__dict__", None) is frame.f_globals
            if is_module and name not in MAIN_NAMES:
                return name, frame.f_lineno
        frame = frame.f_back
    return None
