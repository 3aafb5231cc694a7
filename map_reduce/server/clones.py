"""Keeps a node with a copy of another node's data folder out of the ring.

A data folder holds the identity of a record replica. Two nodes with one identity would vote as the
same Paxos acceptor without knowing each other's promises. So a node checks the ring's members
before it joins. Two copies can still meet if they start together or if their rings merge. The copy
that started later then stops.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from pathlib import Path

from map_reduce.dht.transport.peers import Peers
from map_reduce.dht.transport.threads import map_concurrently
from map_reduce.errors import ClusterError, ConfigError
from map_reduce.messages import Ping, Pong
from map_reduce.messages.identifiers import Member
from map_reduce.messages.records import GetReplica, Replica, ReplicaInfo

log = logging.getLogger(__name__)


def reject_clone(
    peers: Peers, own: Replica, folder: Path | None, members: Sequence[Member]
) -> None:
    """Raise ConfigError if one of the members is running with this node's replica identity."""

    def check(member: Member) -> None:
        try:
            if peers.request(member.address, GetReplica(), ReplicaInfo).replica != own:
                return
            # The address of an earlier incarnation can lead to this node, even under another name.
            if peers.request(member.address, Ping(), Pong).member == peers.member:
                return
        except ClusterError as error:
            log.debug("%s did not report its identity: %s", member, error)
            return
        raise ConfigError(
            f"this node and the running node {member} use copies of the same data folder, but each "
            f"node needs its own. Empty {folder} on this machine, and start this node again"
        )

    map_concurrently(check, members)
