"""Connects a command to an explicitly specified or discovered cluster."""

from __future__ import annotations

import os
from pathlib import Path

from map_reduce.errors import (
    NoNodeError,
)
from map_reduce.server.discovery import find_cluster
from map_reduce.session.cluster import Session, connect_to_location
from map_reduce.system import IS_WINDOWS
from map_reduce.util.user_folders import ADDRESS_VARIABLE, EMBEDDED, INLINE

HOW_TO_START = (
    "on Windows, clusters need WSL" if IS_WINDOWS else "start one with: map-reduce cluster"
)


def open_cluster(
    address: str | None, certs: str | Path | None = None, silent_s_max: float | None = None
) -> Session:
    """Open a session with the cluster at ``address``, or with the discovered cluster if it is None.

    For ``silent_s_max``, see :func:`~map_reduce.server.contact.contact_cluster`.

    Raises:
        NoNodeError: no cluster was found.
        ConfigError: the certificates in the folder ``certs`` cannot be used.
    """
    discovered = find_cluster(address)
    if discovered is None:
        raise NoNodeError(f"no cluster is configured; {HOW_TO_START}")
    try:
        return connect_to_location(discovered, address, certs, silent_s_max=silent_s_max)
    except NoNodeError as error:
        if discovered.binding or error.untrusted or error.ssh_problems:
            raise
        raise NoNodeError(
            f"{discovered.source} points to a cluster that is unreachable at "
            f"{' or '.join(map(str, discovered.addresses))}. Start its nodes, or start a new "
            "cluster on this machine: map-reduce cluster"
        ) from error


def is_cluster_unspecified(address: str | None) -> bool:
    """Return True if neither the command line nor the environment specifies a cluster."""
    return address is None and os.environ.get(ADDRESS_VARIABLE, "") in ("", EMBEDDED, INLINE)
