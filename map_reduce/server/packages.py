"""Reports to clients which packages a node's workers can import."""

from __future__ import annotations

import importlib
import os
from collections.abc import Sequence
from importlib.machinery import PathFinder

from map_reduce.fingerprints.packages import find_paths, find_versions, list_distributions
from map_reduce.messages import GetPackages, NodePackages
from map_reduce.server.shared_files import is_same_file_visible
from map_reduce.util.environment import import_path
from map_reduce.util.hints import current_cluster_origin


def describe_packages(request: GetPackages, has_slots: bool) -> NodePackages:
    """Report which of the requested packages are available, without importing them.

    Workers have the same import path as their node.
    """
    found = find_versions(request.modules)
    borrowed = tuple(
        module
        for module, stamp in request.files
        if module not in found and is_same_file_visible(stamp)
    )
    distributions = list_distributions() if request.lists_all else {}
    if request.needed:
        # The user may just have installed a package that was reported as missing.
        importlib.invalidate_caches()
    absent = tuple(name for name in request.needed if not _can_find(name, request.script_path))
    return NodePackages(has_slots, found, borrowed, distributions, absent, current_cluster_origin())


def _can_find(module: str, script_path: Sequence[str]) -> bool:
    *parents, name = module.split(".")
    # For a top-level module, use find_paths(), which also consults import hooks.
    if not parents and name.isidentifier() and find_paths(name):
        return True
    folders = [os.path.join(folder, *parents) for folder in (*import_path(), *script_path)]
    return PathFinder.find_spec(name, folders) is not None
