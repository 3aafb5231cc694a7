"""Joins a starting node to a ring.

The node joins the ring of its seeds. If it has no seeds, or none of them responds, it rejoins the
ring that is saved in its data folder. If there is no ring to join, it creates one.
"""

from __future__ import annotations

import logging
import uuid
from collections.abc import Callable, Sequence

from map_reduce._version import PYTHON
from map_reduce.dht.ring.service import RingService
from map_reduce.dht.ring.survey import survey
from map_reduce.dht.transport.peers import Peers, perform
from map_reduce.errors import ClusterError, ConfigError, NoNodeError, Refused
from map_reduce.messages import Cluster, GetCluster
from map_reduce.messages.identifiers import Address, Member
from map_reduce.server.bootstrap import IncompatibleSeed, join_or_create
from map_reduce.server.configs import ClusterConfig, NodeConfig
from map_reduce.server.contact import contact_cluster
from map_reduce.server.node_count import LastRing
from map_reduce.util import hints

log = logging.getLogger(__name__)

REJOIN_PEERS_MAX = 3
"""Maximum number of former peers that a restarted node tries to rejoin, for one second each."""

START_S_MAX = 3.0
"""How long a joining node waits for its seeds to start."""


class RingJoiner:
    """Joins, rejoins or creates a ring, and sets the node's cluster id.

    Args:
        start_serving: starts serving the node's port. It is called once the cluster id is known.
        reject_clone: raises ConfigError if one of the given members has this node's identity.
    """

    def __init__(
        self,
        ring: RingService,
        peers: Peers,
        cluster: ClusterConfig,
        config: NodeConfig,
        start_serving: Callable[[], None],
        reject_clone: Callable[[Sequence[Member]], None],
    ) -> None:
        self._ring = ring
        self._peers = peers
        self._cluster = cluster
        self._config = config
        self._start_serving = start_serving
        self._reject_clone = reject_clone
        self._address = peers.member.address

    def enter(self, seeds: Sequence[Address], last: LastRing, *, found: bool) -> None:
        """Join or create a ring, and return once the node is a member.

        Args:
            found: whether to create a ring if none of the seeds is in one (see ``bootstrap.py``).

        Raises:
            ConfigError: the ring's settings differ from this node's, or this node is a clone.
            ClusterError: none of the seeds could be joined.
        """
        if found:
            join_or_create(self._address, seeds, self._join, lambda: self._create_ring(seeds))
        elif seeds:
            try:
                self._join(seeds, START_S_MAX)
            except Refused:
                if not self._rejoin(last):
                    raise
        elif not self._rejoin(last):
            others = last.others(self._address, self._config.cluster_id)
            self._create_ring(others, last.cluster_id if others else "")

    def _rejoin(self, last: LastRing) -> bool:
        """Try to rejoin the node's previous ring, and return whether that succeeded."""
        for address in last.others(self._address, self._config.cluster_id)[:REJOIN_PEERS_MAX]:
            try:
                remote = self._peers.request(address, GetCluster(), Cluster, timeout_s=1.0)
                if remote.cluster_id == last.cluster_id:
                    self._join([address])
                    return True
            except ClusterError as error:
                log.info("could not rejoin the previous ring: %s", error)
        return False

    def _create_ring(self, seeds: Sequence[Address] = (), cluster_id: str = "") -> None:
        """Create a ring. If one of the ``seeds`` also creates one, the two rings merge."""
        self._peers.cluster_id = self._config.cluster_id or cluster_id or uuid.uuid4().hex
        self._ring.create(seeds)
        self._start_serving()

    def _join(self, seeds: Sequence[Address], start_s_max: float = 0.0) -> None:
        self._peers.cluster_id = self._fetch_cluster_id(seeds, start_s_max)
        if self._config.cluster_id not in ("", self._peers.cluster_id):
            raise ConfigError(
                f"the cluster of {' and '.join(map(str, seeds))} is {self._peers.cluster_id}, "
                f"but MR_CLUSTER_ID of this node is {self._config.cluster_id}"
            )
        if self._config.data_folder is not None:
            try:
                self._reject_clone(perform(survey(seeds), self._peers.ask))
            except ClusterError as error:
                log.info("the check for a copied data folder is postponed: %s", error)
        self._start_serving()
        self._ring.join(seeds)

    def _fetch_cluster_id(self, seeds: Sequence[Address], start_s_max: float) -> str:
        """Return the cluster id of the seeds' ring, after checking that its settings match ours."""
        try:
            seed, remote = contact_cluster(self._peers, seeds, start_s_max=start_s_max)
        except NoNodeError as error:
            if error.other_protocol:
                hint = hints.upgrade_nodes_hint(hints.current_cluster_origin(), at_once=True)
                raise IncompatibleSeed(
                    f"cannot join {error}. To run the same version everywhere, {hint}"
                ) from None
            raise Refused(f"cannot reach any of the nodes to join: {error}") from None
        self._check_compatible(seed, remote)
        return remote.cluster_id

    def _check_compatible(self, seed: Address, remote: Cluster) -> None:
        if remote.python != PYTHON:
            raise ConfigError(
                f"this node runs Python {PYTHON}, but the ring of {seed} runs Python "
                f"{remote.python}; functions can be sent only between equal minor versions"
            )
        if problem := self._cluster.differs_from(remote.settings, f"on the ring of {seed}"):
            raise ConfigError(problem)
