"""Queries nodes for their installed packages, and describes the differences."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from map_reduce._version import version_sort_key
from map_reduce.errors import ClusterError
from map_reduce.fingerprints.packages import list_distributions
from map_reduce.messages import GetPackages, NodePackages
from map_reduce.messages.identifiers import Member
from map_reduce.session.cluster import Session
from map_reduce.util import hints

log = logging.getLogger(__name__)

RESPONSE_S_MAX = 5.0
"""Timeout for a package query. A node's first response is slow, as it reads package metadata."""

CONCURRENT_REQUESTS_MAX = 16
NODES_NAMED_MAX = 4
PACKAGES_NAMED_MAX = 12

_NOT_COMPARED = frozenset({"pip", "setuptools", "wheel", "uv", "map_reduce"})
"""Packages to ignore. Installers do not affect jobs, and our own version is checked separately."""


class EnvironmentDifferences(NamedTuple):
    """Descriptions of how the installed packages differ between this process and the nodes.

    Attributes:
        compared: the number of nodes that responded and have slots.
        versions: a message for each package whose versions differ, which can affect results.
        missing: a message for each group of nodes on which packages are missing.
        silent: the nodes that did not respond.
        cure: a hint on how to install this process's packages on the nodes.
    """

    compared: int
    versions: list[str]
    missing: list[str]
    silent: list[Member]
    cure: str


def query_packages(
    session: Session, members: Sequence[Member], request: GetPackages
) -> dict[Member, NodePackages]:
    """Query the nodes for their packages in parallel, omitting nodes that do not respond."""

    def query(member: Member) -> NodePackages | None:
        try:
            return session.peers.request(
                member.address, request, NodePackages, timeout_s=RESPONSE_S_MAX
            )
        except ClusterError as error:
            log.info("node %s did not report its packages: %s", member, error)
            return None

    with ThreadPoolExecutor(CONCURRENT_REQUESTS_MAX, "packages") as threads:
        responses = zip(members, threads.map(query, members), strict=True)
        return {member: response for member, response in responses if response is not None}


def compare_environments(session: Session, members: Sequence[Member]) -> EnvironmentDifferences:
    """Compare all installed packages: between this process and the nodes, and among the nodes."""
    responses = query_packages(session, members, GetPackages(lists_all=True))
    own = _without_installers(list_distributions())
    nodes = {
        member: _without_installers(response.distributions)
        for member, response in responses.items()
        if response.has_slots
    }
    missing_on: dict[frozenset[Member], list[str]] = defaultdict(list)
    for name in sorted({*own}.union(*nodes.values())):
        if without := frozenset(member for member, has in nodes.items() if name not in has):
            missing_on[without].append(name)
    missing = [
        f"missing on {'all nodes' if len(without) == len(nodes) else list_nodes(without)}: "
        + _shorten(names, PACKAGES_NAMED_MAX)
        for without, names in missing_on.items()
    ]
    versions = [*describe_versions(own, nodes, "this environment")]
    silent = [member for member in members if member not in responses]
    hint = hints.package_versions_hint(read_origin(responses))
    return EnvironmentDifferences(len(nodes), versions, missing, silent, hint)


def read_origin(answers: Mapping[Member, NodePackages]) -> hints.ClusterOrigin:
    """Return how the cluster was set up, according to any node that has responded."""
    return hints.parse_origin(next((answer.origin for answer in answers.values()), ""), "manual")


def describe_versions(
    own: Mapping[str, str], nodes: Mapping[Member, Mapping[str, str]], here: str
) -> Iterator[str]:
    """Yield a message for each package that is installed in more than one version.

    Args:
        own: the package versions in this process.
        here: how the messages refer to this process.
    """
    for name in sorted({*own}.union(*nodes.values())):
        holders: dict[str, list[Member]] = defaultdict(list)
        for member, versions in nodes.items():
            if name in versions:
                holders[versions[name]].append(member)
        installs = [f"{own[name]} in {here}"] if name in own else []
        installs += [
            f"{version} on {list_nodes(holders[version])}"
            for version in sorted(holders, key=version_sort_key)
            if version != own.get(name)
        ]
        if len(installs) > 1:
            yield f"{name} is {' and '.join(installs)}"


def list_nodes(members: Collection[Member]) -> str:
    """Format the addresses of the first few nodes for a message."""
    return _shorten(sorted(str(member.address) for member in members), NODES_NAMED_MAX)


def _shorten(names: Sequence[str], named_max: int) -> str:
    more = len(names) - named_max
    return ", ".join(names[:named_max]) + (f" and {more} more" if more > 0 else "")


def _without_installers(versions: Mapping[str, str]) -> dict[str, str]:
    return {name: version for name, version in versions.items() if name not in _NOT_COMPARED}
