"""Compares the packages that a job uses between the script and the cluster's nodes."""

from __future__ import annotations

import os
import time
from collections.abc import Collection, Iterable, Mapping
from weakref import WeakKeyDictionary

from map_reduce.client.checks.required_modules import NeededModule
from map_reduce.client.cluster.packages import (
    describe_versions,
    list_nodes,
    query_packages,
    read_origin,
)
from map_reduce.errors import ConfigError
from map_reduce.fingerprints.packages import find_paths, find_versions
from map_reduce.messages import FileStamp, GetPackages, NodePackages
from map_reduce.messages.identifiers import Member
from map_reduce.session.cluster import Session
from map_reduce.util import hints
from map_reduce.util.environment import import_path
from map_reduce.util.user_warnings import warn

AGREEMENT_VALID_S = 10.0
"""How long a check that found no package differences stays valid for the same nodes."""

_agreed: WeakKeyDictionary[Session, tuple[object, float]] = WeakKeyDictionary()
"""For each session, the nodes and modules that last matched, and when that result expires."""

_found: WeakKeyDictionary[Session, dict[tuple[object, str], float]] = WeakKeyDictionary()
"""Per-session cache of the modules that were found on all nodes, with their expiry times."""

_warned: set[tuple[str, str]] = set()
"""The findings that this process has already warned about, each with its cluster's id."""


def check_packages(session: Session, modules: Collection[str], policy: str) -> frozenset[Member]:
    """Report how these top-level modules differ on the nodes, and return the nodes to avoid.

    Args:
        policy: the value of ``Options.on_package_mismatch``.

    Raises:
        ConfigError: there are differences, and the policy is "fail".
    """
    members = session.last_members
    is_strict = policy == "fail"
    subject = members, frozenset(modules)
    agreed, until_s = _agreed.get(session, (None, 0.0))
    if agreed == subject and time.monotonic() < until_s and not is_strict:
        return frozenset()

    own = find_versions(modules)
    stamps = tuple((module, stamp) for module in own if (stamp := _get_module_file_stamp(module)))
    responses = query_packages(session, members, GetPackages(tuple(sorted(modules)), stamps))
    nodes = {member: response for member, response in responses.items() if response.has_slots}
    missing = _find_missing(modules, own, nodes)
    avoided = _choose_nodes_to_avoid(missing, nodes)

    versions = {member: _merge(response.modules) for member, response in nodes.items()}
    differences = [*describe_versions(_merge(own), versions, "your script")]
    for module, without in missing.items():
        differences.append(f"{module} is missing on {list_nodes(without)}")
    fix = hints.package_versions_hint(read_origin(responses))
    if differences and is_strict:
        raise ConfigError(
            f"the job was not started, because its packages differ: {'; '.join(differences)}. "
            f"To fix this, {fix}"
        )
    borrowed = _describe_missing_modules(nodes)
    if policy != "ignore":
        effect = "Tasks avoid the nodes that lack a package. " if avoided else ""
        _warn_once(session, "the job's packages differ", differences, f"{effect}To fix this, {fix}")
        limit = "Nodes on other machines cannot do that, and need them installed"
        _warn_once(session, "nodes borrow packages from your script's environment", borrowed, limit)

    if not differences and not borrowed and len(responses) == len(members):
        _agreed[session] = subject, time.monotonic() + AGREEMENT_VALID_S
    if is_strict and nodes:
        # Avoid the nodes that did not respond, because their versions are unknown.
        return frozenset(members).difference(responses)
    return avoided


def require_modules(session: Session, needs: Iterable[NeededModule]) -> frozenset[Member]:
    """Return the nodes to avoid because they are missing a required module.

    The result is empty if every node would have to be avoided.

    Raises:
        ConfigError: a module is missing on every node. This is not raised if any node failed to
            respond, because that node could have the module.
    """
    members = session.last_members
    found = _found.setdefault(session, {})
    now_s = time.monotonic()
    wanted = {need.module: need for need in needs if found.get((members, need.module), 0) <= now_s}
    if not wanted:
        return frozenset()
    request = GetPackages(needed=tuple(wanted), script_path=tuple(import_path()))
    responsive = [member for member in members if not session.peers.is_silent(member.address)]
    responses = query_packages(session, responsive, request)
    nodes = {member: response for member, response in responses.items() if response.has_slots}
    missing = {name: {node for node in nodes if name in nodes[node].absent} for name in wanted}
    if nodes and len(responses) == len(members):
        if absent := [wanted[name] for name in wanted if len(missing[name]) == len(nodes)]:
            raise _missing_modules_error(absent, read_origin(responses))
        until_s = now_s + AGREEMENT_VALID_S
        _found[session] = {key: end_s for key, end_s in found.items() if end_s > now_s} | {
            (members, name): until_s for name in wanted if not missing[name]
        }
    return _choose_nodes_to_avoid(missing, nodes)


def _missing_modules_error(absent: list[NeededModule], origin: hints.ClusterOrigin) -> ConfigError:
    packages = dict.fromkeys(need.package for need in absent)
    if "" in packages:
        here = "" if all(_has_module(need.module) for need in absent) else "install it here, and "
        fix = (
            f"{here}{hints.package_versions_hint(origin)}. If the job itself makes the module "
            'importable, e.g. via sys.path, pass Options(on_package_mismatch="ignore")'
        )
    else:
        fix = hints.install(*packages, origin=origin)
    reasons = ", and ".join(f"{need.module}, which it needs {need.purpose}" for need in absent)
    return ConfigError(
        f"the job was not started, because no node has {reasons}. To fix this, {fix}"
    )


def _has_module(name: str) -> bool:
    return bool(find_paths(name.partition(".")[0]))


def _get_module_file_stamp(module: str) -> FileStamp | None:
    """Return the stamp of one of a module's files, or None if the module is not on the import path.

    Workers that see this file can import the module, because they search the script's import path
    after their own.
    """
    path = os.path.abspath(find_paths(module)[0])
    file = os.path.join(path, "__init__.py") if os.path.isdir(path) else path
    # A namespace package has no __init__.py, so use any of its files.
    if not os.path.isfile(file):
        files = (os.path.join(at, name) for at, _, names in os.walk(path) for name in names)
        file = next(files, "")
    if not file or os.path.dirname(path) not in import_path():
        return None
    status = os.stat(file)
    return FileStamp(file, status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns)


def _merge(modules: Mapping[str, Mapping[str, str]]) -> dict[str, str]:
    return {name: version for found in modules.values() for name, version in found.items()}


def _find_missing(
    modules: Collection[str], own: Collection[str], nodes: Mapping[Member, NodePackages]
) -> dict[str, set[Member]]:
    """Return, for each module, the nodes that cannot import it.

    A module that is missing everywhere, including in the script, is not reported, because code
    often tries an optional import and continues without it.
    """
    missing = {}
    for module in sorted(modules):
        without = {
            member
            for member, response in nodes.items()
            if module not in response.modules and module not in response.borrowed
        }
        if without and (module in own or len(without) < len(nodes)):
            missing[module] = without
    return missing


def _choose_nodes_to_avoid(
    missing: Mapping[str, set[Member]], nodes: Collection[Member]
) -> frozenset[Member]:
    """Return the nodes to avoid because they are missing a module that other nodes have.

    The result is empty if every node would have to be avoided. The job may never execute the
    import. If it does, its error names the package.
    """
    avoided = frozenset(
        member for without in missing.values() if len(without) < len(nodes) for member in without
    )
    return avoided if len(avoided) < len(nodes) else frozenset()


def _describe_missing_modules(nodes: Mapping[Member, NodePackages]) -> list[str]:
    return [
        f"{module} is not installed for "
        + list_nodes([member for member, packages in nodes.items() if module in packages.borrowed])
        for module in sorted(
            {module for packages in nodes.values() for module in packages.borrowed}
        )
    ]


def _warn_once(session: Session, heading: str, findings: list[str], hint: str) -> None:
    if new := [finding for finding in findings if (session.cluster_id, finding) not in _warned]:
        warn(f"{heading}: {'; '.join(new)}. {hint}")
        _warned.update((session.cluster_id, finding) for finding in new)
