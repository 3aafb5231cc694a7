"""Tells clients which packages the workers of a node can import."""

from __future__ import annotations

from map_reduce.fingerprints.packages import find_versions, list_distributions
from map_reduce.messages import GetPackages, NodePackages
from map_reduce.server.shared_files import sees_file


def describe_packages(request: GetPackages, has_slots: bool) -> NodePackages:
    """Answer without importing any package. Workers have the import path of their node."""
    found = find_versions(request.modules)
    borrowed = tuple(
        module for module, stamp in request.files if module not in found and sees_file(stamp)
    )
    return NodePackages(
        has_slots, found, borrowed, list_distributions() if request.lists_all else {}
    )
