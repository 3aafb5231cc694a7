"""Checks a ring of real processes, and its blocks, under random faults.

While a client stores blocks, nodes are killed, paused, stopped, added, and restarted with or
without their blocks. The cluster's random seed selects the faults. They stay within the limits of
docs/internals/blocks.md: missing copies are re-replicated before a third node loses its blocks.
Afterwards, when all nodes are running again, we check that:

- the ring is ideal (R1 to R5 of ``dht/ring/invariants.py``, with all successor lists and
  predecessors correct);
- every acknowledged block is readable and fully replicated;
- a lookup through any node finds the correct owner.
"""

from __future__ import annotations

import logging
import random
import threading
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field

from map_reduce.client.cluster.ring_report import RingReport
from map_reduce.dht.ring.lookup import lookup
from map_reduce.dht.transport.peers import perform
from map_reduce.errors import ClusterError
from map_reduce.messages import BlockRef
from map_reduce.messages.identifiers import distance, identifier_of
from map_reduce.session.cluster import Session
from map_reduce.testing.cluster import ChaosCluster

log = logging.getLogger(__name__)

LOSSES_MAX = 2
"""Maximum number of nodes that lose their blocks before we wait for re-replication."""

UNAVAILABLE_NODES_MAX = 3
"""Maximum number of nodes that are down or paused at the same time."""

PAUSE_S_MAX = 8.0
FAULT_INTERVAL_S_MAX = 1.0
BLOCK_BYTES_MAX = 100_000
LOOKUPS_PER_NODE = 25


@dataclass
class ChaosResult:
    """Statistics of a fault injection run on the ring and its blocks.

    Attributes:
        faults: the number of faults of each kind.
        acknowledged, refused: the number of block writes that succeeded, and that failed.
        report: the final state of the ring.
    """

    seed: int
    seconds: float
    faults: Counter[str] = field(default_factory=Counter)
    acknowledged: int = 0
    refused: int = 0
    lookups: int = 0
    report: RingReport | None = None

    def __str__(self) -> str:
        faults = ", ".join(f"{count} {kind}" for kind, count in sorted(self.faults.items()))
        return (
            f"seed {self.seed}: {self.seconds:.0f} s of faults ({faults}); {self.acknowledged} "
            f"blocks acknowledged, {self.refused} refused; afterwards the ring is ideal, all "
            f"acknowledged blocks are there, {self.lookups} lookups were right"
        )


class _BlockWriter:
    """A client thread that keeps storing random blocks while faults are injected."""

    def __init__(self, session: Session, draw: random.Random) -> None:
        self._session = session
        self._draw = draw
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="map-reduce-chaos-writer")
        self.acknowledged: dict[BlockRef, bytes] = {}
        self.refused = 0
        self._thread.start()

    def _run(self) -> None:
        number = 0
        while not self._stop.wait(self._draw.uniform(0.02, 0.2)):
            number += 1
            data = self._draw.randbytes(self._draw.randrange(BLOCK_BYTES_MAX))
            with suppress(ClusterError):
                # Refresh the member list, so that the session can connect through new nodes too.
                self._session.members()
            try:
                ref = self._session.blocks.put(f"chaos/input/{number}", data)
            except ClusterError as error:
                self.refused += 1
                log.info("block %d was not acknowledged: %s", number, error)
            else:
                self.acknowledged[ref] = data

    def end(self) -> None:
        """Stop storing blocks, and wait for the last write to finish."""
        self._stop.set()
        self._thread.join()


def run_ring_chaos_test(cluster: ChaosCluster, seconds: float) -> ChaosResult:
    """Inject faults for ``seconds``, let the ring recover, and check the ring and its blocks.

    Raises:
        ClusterError: a check failed. The message includes the seed and the injected faults.
    """
    result = ChaosResult(cluster.seed, seconds)
    session = cluster.access()
    writer = _BlockWriter(session, random.Random(cluster.seed))
    try:
        try:
            _inject_faults(cluster, time.monotonic() + seconds, result)
        finally:
            writer.end()
        cluster.heal()
        result.acknowledged, result.refused = len(writer.acknowledged), writer.refused
        result.report = cluster.await_copies()
        for ref, data in writer.acknowledged.items():
            if session.blocks.get(ref) != data:
                raise ClusterError(f"block {ref.name} has other bytes than were stored")
        result.lookups = check_lookups(cluster, session)
    except ClusterError as error:
        raise ClusterError(f"{error}{cluster.told()}") from error
    finally:
        session.close()
    return result


def _inject_faults(cluster: ChaosCluster, until_s: float, result: ChaosResult) -> None:
    draw = cluster.draw
    losses = 0
    while time.monotonic() < until_s:
        time.sleep(draw.uniform(0.1, FAULT_INTERVAL_S_MAX))
        kind = draw.choice(("kill", "kill", "pause", "pause", "restart", "restart", "stop", "add"))
        if kind in ("restart", "add"):
            if not cluster.down:
                continue
        elif len(cluster.down) + len(cluster.paused) >= UNAVAILABLE_NODES_MAX:
            continue
        if kind == "kill" and losses == LOSSES_MAX:
            cluster.resume()
            # Once all blocks are fully replicated, the ring tolerates LOSSES_MAX more losses.
            cluster.await_copies()
            losses = 0
        result.faults[kind] += 1
        if kind == "kill":
            cluster.kill_random()
            losses += 1
        elif kind == "pause":
            cluster.pause_random(draw.uniform(0.2, PAUSE_S_MAX))
        elif kind == "stop":
            cluster.stop(draw.choice(cluster.running))
        elif kind == "add":
            _replace(cluster)
        elif kind == "restart":
            cluster.restart_random(keep_data=draw.random() < 0.5)


def _replace(cluster: ChaosCluster) -> None:
    """Permanently replace a node that is down with a new node."""
    gone = cluster.draw.choice(cluster.down)
    cluster.nodes.remove(gone)
    cluster.add()


def check_lookups(cluster: ChaosCluster, session: Session) -> int:
    """Check lookups of many identifiers through each node, and return the number of lookups.

    Raises:
        ClusterError: a lookup returned a node other than the owner.
    """
    addresses = [node.address for node in cluster.running]
    count = 0
    for entry in addresses:
        for number in range(LOOKUPS_PER_NODE):
            position = identifier_of(f"place {number} by way of {entry}")
            found = perform(lookup(position, [entry]), session.peers.ask)[0].address
            owner = min(addresses, key=lambda a: distance(position, a.identifier))
            if found != owner:
                raise ClusterError(
                    f"by way of {entry}, {position:040x} is {found}'s, not {owner}'s"
                )
            count += 1
    return count
