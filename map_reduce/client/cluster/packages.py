"""Asks nodes for their installed packages, and describes how these differ."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from map_reduce.errors import ClusterError
from map_reduce.fingerprints.packages import list_distributions
from map_reduce.messages import GetPackages, NodePackages
from map_reduce.messages.identifiers import Member
from map_reduce.server.discovery import find_origin
from map_reduce.session.cluster import Session
from map_reduce.util import hints

log = logging.getLogger(__name__)

ANSWER_S_MAX = 5.0
"""The first answer of a node can take a moment, because it reads the records of its installer."""

REQUESTS_AT_ONCE = 16
NODES_NAMED_MAX = 4
PACKAGES_NAMED_MAX = 12

_NOT_COMPARED = frozenset({"pip", "setuptools", "wheel", "uv", "map_reduce"})
"""Installers do not affect jobs, and this library's version has a check of its own."""


class EnvironmentDifferences(NamedTuple):
    """Sentences about all installed packages of this process and of the nodes.

    Attributes:
        compared: how many nodes have answered and have slots.
        versions: one for each package that has several versions, so that results can differ.
        missing: one for each group of nodes that lacks packages.
        silent: the nodes that did not answer.
        cure: how to give the nodes the packages of this process.
    """

    compared: int
    versions: list[str]
    missing: list[str]
    silent: list[Member]
    cure: str


def ask_for_packages(
    session: Session, members: Sequence[Member], request: GetPackages
) -> dict[Member, NodePackages]:
    """Return the answers of those nodes that give one."""

    def ask(member: Member) -> NodePackages | None:
        try:
            return session.peers.request(
                member.address, request, NodePackages, timeout_s=ANSWER_S_MAX
            )
        except ClusterError as error:
            log.info("node %s did not report its packages: %s", member, error)
            return None

    with ThreadPoolExecutor(REQUESTS_AT_ONCE, "packages") as threads:
        answers = zip(members, threads.map(ask, members), strict=True)
        return {member: answer for member, answer in answers if answer is not None}


def compare_environments(session: Session, members: Sequence[Member]) -> EnvironmentDifferences:
    """Compare all installed packages: between this process and the nodes, and among the nodes."""
    answers = ask_for_packages(session, members, GetPackages(lists_all=True))
    own = _without_installers(list_distributions())
    nodes = {
        member: _without_installers(answer.distributions)
        for member, answer in answers.items()
        if answer.has_slots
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
    silent = [member for member in members if member not in answers]
    cure = hints.match_packages(read_origin(answers))
    return EnvironmentDifferences(len(nodes), versions, missing, silent, cure)


def read_origin(answers: Mapping[Member, NodePackages]) -> hints.ClusterOrigin:
    """Return how the cluster of these nodes was made. Older nodes do not say it."""
    named = next((answer.origin for answer in answers.values() if answer.origin), "")
    return hints.parse_origin(named, find_origin(member.address for member in answers))


def describe_versions(
    own: Mapping[str, str], nodes: Mapping[Member, Mapping[str, str]], here: str
) -> Iterator[str]:
    """Yield a sentence for each package that has several versions.

    Args:
        own: the versions of this process, which the sentences call ``here``.
    """
    for name in sorted({*own}.union(*nodes.values())):
        holders: dict[str, list[Member]] = defaultdict(list)
        for member, versions in nodes.items():
            if name in versions:
                holders[versions[name]].append(member)
        places = [f"{own[name]} in {here}"] if name in own else []
        places += [
            f"{version} on {list_nodes(members)}"
            for version, members in sorted(holders.items())
            if version != own.get(name)
        ]
        if len(places) > 1:
            yield f"{name} is {' and '.join(places)}"


def list_nodes(members: Collection[Member]) -> str:
    """Return the addresses of the first few nodes, for people."""
    return _shorten(sorted(str(member.address) for member in members), NODES_NAMED_MAX)


def _shorten(names: Sequence[str], named_max: int) -> str:
    more = len(names) - named_max
    return ", ".join(names[:named_max]) + (f" and {more} more" if more > 0 else "")


def _without_installers(versions: Mapping[str, str]) -> dict[str, str]:
    return {name: version for name, version in versions.items() if name not in _NOT_COMPARED}
