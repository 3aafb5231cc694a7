"""Finds and digests the versions of installed packages and of their dependencies."""

from __future__ import annotations

import functools
import importlib.util
import os
import re
import sys
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from map_reduce.fingerprints.declared_files import digest_file, iter_files
from map_reduce.fingerprints.plain import digest_literal
from map_reduce.pickling.ownership import (
    EXTENSION_SUFFIXES,
    MAIN_NAMES,
    THIS_LIBRARY,
    is_user_module,
    package_folders,
)
from map_reduce.util.environment import import_path

_NOT_PACKAGES = sys.stdlib_module_names | MAIN_NAMES | {THIS_LIBRARY, ""}

_OWN_VERSION_IN_KEYS = "0.9.0"
"""The version that represents this library in the digest of a package that requires it.

Releases up to 0.9.0 used the installed version, so each upgrade changed that package's digest. Do
not change the value, because users would repeat their cached calls.
"""


class _Distribution(NamedTuple):
    """The metadata of an installed distribution."""

    version: str
    requires: tuple[str, ...]
    is_released: bool
    """Whether the distribution is a release, rather than an install from a folder or repository.

    The contents of a release cannot change unless its version changes.
    """


def digest_packages(modules: Iterable[str]) -> dict[str, bytes]:
    """Return a fingerprint part for each installed package that contains any of ``modules``."""
    parts = {}
    for top in sorted({name.partition(".")[0] for name in modules} - _NOT_PACKAGES):
        if not is_user_module(sys.modules.get(top)) and (paths := find_paths(top)):
            parts[f"the package {top}"] = digest_literal([*map(_describe, paths)])
    return parts


def find_versions(modules: Iterable[str]) -> dict[str, dict[str, str]]:
    """Return the distribution versions behind each of the importable top-level ``modules``.

    Each module maps to the versions of the distributions that provide it, and their dependencies.
    """
    found = {}
    for top in modules:
        if top.isidentifier() and (paths := find_paths(top)):
            found[top] = {name: v for path in paths for name, v in _read_versions(path)[0].items()}
    return found


def list_distributions() -> dict[str, str]:
    """Return the version of each distribution on the import path. The first occurrence wins."""
    versions = {}
    for folder in filter(os.path.isdir, reversed(import_path())):
        if os.access(folder, os.R_OK):
            stamp = os.stat(folder).st_mtime_ns
            for project, record in _list_records(folder, stamp).items():
                versions[project] = _read_distribution(record, stamp).version
    return versions


def find_paths(top: str) -> list[str]:
    """Return the folders of a package or the file of a module, without importing it."""
    if (module := sys.modules.get(top)) is not None:
        folders = package_folders(module)
        file = getattr(module, "__file__", None)
    elif (spec := importlib.util.find_spec(top)) is not None:
        folders = [*(spec.submodule_search_locations or ())]
        file = spec.origin
    else:
        return []
    return [path for path in folders or [file or ""] if os.path.exists(path)]


def _describe(path: str) -> object:
    versions, is_released = _read_versions(path)
    if THIS_LIBRARY in versions:
        versions[THIS_LIBRARY] = _OWN_VERSION_IN_KEYS
    if is_released:
        return sorted(versions.items())
    folder = os.path.dirname(path)
    files = (file for file in iter_files(path) if file.endswith((".py", *EXTENSION_SUFFIXES)))
    return sorted(versions.items()), [(os.path.relpath(f, folder), digest_file(f)) for f in files]


def _read_versions(path: str) -> tuple[dict[str, str], bool]:
    """Return ``(versions, flag)`` for a package's distributions and their dependencies.

    The flag is true if the package's contents cannot change unless these versions change.
    """
    folder, name = os.path.split(path)
    # Installing a package changes the folder's mtime, which invalidates the cached lookups.
    stamp = os.stat(folder or ".").st_mtime_ns
    records = _list_records(folder, stamp)
    owners = _find_owners(folder, name, stamp)
    versions: dict[str, str] = {}
    needed = [*owners]
    while needed:
        if (project := needed.pop()) in records and project not in versions:
            distribution = _read_distribution(records[project], stamp)
            versions[project] = distribution.version
            needed += distribution.requires
    released = [_read_distribution(records[owner], stamp).is_released for owner in owners]
    return versions, bool(released) and all(released)


@functools.lru_cache(maxsize=64)
def _list_records(folder: str, stamp: int) -> dict[str, str]:
    """Return the ``.dist-info`` folders in ``folder``, by normalised distribution name."""
    names = sorted(name for name in os.listdir(folder or ".") if name.endswith(".dist-info"))
    return {_normalise(name.partition("-")[0]): os.path.join(folder, name) for name in names}


@functools.lru_cache(maxsize=1024)
def _find_owners(folder: str, name: str, stamp: int) -> tuple[str, ...]:
    """Return the distributions that installed the file or folder ``name`` in ``folder``."""
    records = _list_records(folder, stamp)
    if (project := _normalise(name.removesuffix(".py"))) in records:
        return (project,)
    starts = f"{name}/", f"{name},"
    return tuple(
        project
        for project, record in records.items()
        if any(line.startswith(starts) for line in _iter_lines(record, "RECORD"))
    )


@functools.lru_cache(maxsize=1024)
def _read_distribution(record: str, stamp: int) -> _Distribution:
    """Parse a distribution's metadata directly, because ``importlib.metadata`` is slow to
    import."""
    version = ""
    requires = []
    for line in _iter_lines(record, "METADATA"):
        if line == "\n":
            break
        header, _, value = line.partition(": ")
        if header == "Version":
            version = value.strip()
        elif header == "Requires-Dist" and "extra ==" not in value:
            requires.append(_normalise(re.split(r"[^\w.-]", value)[0]))
    is_direct = os.path.exists(os.path.join(record, "direct_url.json"))
    return _Distribution(version, tuple(requires), bool(version) and not is_direct)


def _iter_lines(record: str, name: str) -> Iterator[str]:
    if os.path.isfile(path := os.path.join(record, name)):
        with open(path, encoding="utf-8", errors="replace") as lines:
            yield from lines


def _normalise(project: str) -> str:
    return re.sub(r"[-_.]+", "_", project).lower()
