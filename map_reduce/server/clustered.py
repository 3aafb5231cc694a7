"""Builds the components of a node that interact with its neighbours.

These components maintain the node's position in the ring, repair the replicas of blocks and
records, and detect health problems. An embedded node uses ``standalone.py`` instead, unless it has
a data folder.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial

from map_reduce.dht.blocks.assembly import BlockBuilder
from map_reduce.dht.blocks.client_transfer import BULK_TIMEOUT_S
from map_reduce.dht.blocks.deletion_log import DiskDeletionLog
from map_reduce.dht.blocks.disk_space import DiskSpaceMonitor
from map_reduce.dht.blocks.effects import UseDisk
from map_reduce.dht.blocks.repair import BlockRepair, RepairPace
from map_reduce.dht.blocks.store import BlockStore
from map_reduce.dht.blocks.writer import BlockWriter
from map_reduce.dht.records.effects import execute_record_effect
from map_reduce.dht.records.repair import RecordRepair
from map_reduce.dht.records.replica import LocalReplica
from map_reduce.dht.records.service import Records
from map_reduce.dht.ring.member import RingMember
from map_reduce.dht.ring.service import RingService
from map_reduce.dht.transport import Ask, Clock
from map_reduce.dht.transport.peers import Peers, perform
from map_reduce.dht.transport.threads import DaemonThreadPool, PeriodicThread
from map_reduce.errors import ClusterError, NotTrusted, Unreachable
from map_reduce.messages import Ping
from map_reduce.messages.identifiers import Address
from map_reduce.messages.timeouts import pause_s_max
from map_reduce.scheduling.master.node_directory import NodeDirectory
from map_reduce.server.configs import ClusterConfig, NodeConfig
from map_reduce.server.health import NodeHealth, Probe
from map_reduce.server.node_count import NodeCounter

SETTLE_ROUNDS = 3
"""Number of stabilization rounds to wait after a neighbour changes, before moving blocks."""

BUILDERS_MAX = 8

PROBE_TIMEOUT_S = 1.0
"""Timeout for pinging a missing node.

A node that accepts the connection but does not respond in time counts as frozen.
"""


def build_ring(peers: Peers, clock: Clock, cluster: ClusterConfig) -> RingService:
    """Create a node's ring service, which has not joined a ring yet."""
    member = RingMember(
        peers.member,
        now_s=clock.now_s,
        successors_max=cluster.successors,
        dead_after_s=cluster.dead_after_s,
        silence_s=cluster.silent_after_s,
        pause_s_max=pause_s_max(cluster.stabilize_interval_s, cluster.request_timeout_s),
    )
    return RingService(member, peers, clock, interval_s=cluster.stabilize_interval_s)


def start_builder(
    writer: BlockWriter,
    peers: Peers,
    directory: NodeDirectory,
    on_end: Callable[[str], None],
    closers: ExitStack,
) -> BlockBuilder:
    """Create the component that assembles blocks for scripts, with its own thread pool."""
    threads = DaemonThreadPool("map-reduce-builder", threads_max=BUILDERS_MAX)
    closing = threading.Event()
    closers.callback(threads.close)
    closers.callback(closing.set)

    def execute(effect: Ask | UseDisk) -> object:
        if closing.is_set():
            raise Unreachable("this node is stopping")
        return peers.ask(effect, BULK_TIMEOUT_S) if isinstance(effect, Ask) else effect.call()

    return BlockBuilder(
        writer,
        lambda member: any(node.member.address == member.address for node in directory.nodes),
        lambda steps: threads.run(partial(perform, steps, execute)),
        on_end,
    )


def probe(peers: Peers, address: Address) -> Probe:
    """Ping a missing node's address, to find out whether a process is still running there."""
    try:
        peers.send(address, Ping(), PROBE_TIMEOUT_S)
    except NotTrusted as error:
        return Probe(distrust=str(error).removeprefix(f"{address}: "))
    except Unreachable as error:
        return Probe(is_frozen=error.connected)
    except ClusterError:
        return Probe()
    return Probe()


class ClusterServices:
    """Block repair, record repair and health checks for a node that has neighbours.

    The constructor does not start any threads.

    Args:
        end_job, changed: see :class:`~map_reduce.dht.blocks.repair.BlockRepair`.
        expires_at_s, loops: see :class:`~map_reduce.server.health.NodeHealth`.
        alone: whether the node is embedded, so that no other node can ever join.
    """

    def __init__(
        self,
        ring: RingService,
        peers: Peers,
        clock: Clock,
        cluster: ClusterConfig,
        config: NodeConfig,
        *,
        store: BlockStore,
        end_job: Callable[[str, bool], object],
        changed: Callable[[str], None],
        room: DiskSpaceMonitor,
        own: LocalReplica,
        records: Records,
        directory: NodeDirectory,
        expires_at_s: Callable[[], float | None],
        loops: Sequence[PeriodicThread],
        alone: bool,
    ) -> None:
        self.ring = ring
        self._me = peers.member
        self._handover_s_max = config.handover_s_max
        self.repair = BlockRepair(
            peers=peers,
            view=ring.view,
            store=store,
            clock=clock,
            replicas=cluster.replicas,
            pace=RepairPace(
                settle_s=SETTLE_ROUNDS * cluster.stabilize_interval_s,
                interval_s=config.repair_interval_s,
                bytes_per_s_max=config.repair_mb_per_s_max * (1 << 20),
                handover_s_max=config.handover_s_max,
            ),
            end_job=end_job,
            deleted_jobs_max=config.deleted_jobs_max,
            ended_jobs=None if config.data_folder is None else DiskDeletionLog(config.data_folder),
            changed=changed,
            # An embedded node accepts blocks until its disk is full, because there is no other node
            # that could store the script's input.
            room=None if alone else room,
        )
        self.node_counter = NodeCounter(
            ring.has_left, config.data_folder, records.find_identities, lambda: peers.cluster_id
        )
        records.last_addresses = self.node_counter.addresses_by_identity()
        self.health = NodeHealth(
            own=own,
            repair=self.repair,
            room=room,
            node_counter=self.node_counter,
            cut_off_message=ring.cut_off_message,
            expires_at_s=expires_at_s,
            now_s=clock.now_s,
            loops=loops,
            probe=partial(probe, peers),
        )
        self.record_repair = RecordRepair(
            carry_out=partial(execute_record_effect, records),
            own=own,
            ring=lambda: [node.member for node in directory.nodes],
            clock=clock,
            members_max=cluster.replicas,
            gone_after_s=config.record_move_after_s,
            buried_max=config.deleted_jobs_max,
            rng=random.Random(),
            address_of=records.address_of,
            nodes_expected=lambda: self.node_counter.last.wanted,
        )

    def count_expected_nodes(self) -> int:
        """Return the size of the complete ring, as far as this node knows it."""
        # A node that has just joined knows its successors before it has counted any nodes.
        _, successors = self.ring.view()
        neighbours = {self._me, *successors}
        return max(self.node_counter.last.wanted, len(neighbours))

    def start_repair(self, closers: ExitStack, after_blocks: Callable[[], None]) -> None:
        """Start the block and record repair threads, and register their shutdown with ``closers``.

        Args:
            after_blocks: called after each block repair step, which may have fetched a job's
                blocks.
        """
        blocks, records = self.repair, self.record_repair

        def repair_blocks() -> None:
            blocks.step()
            after_blocks()

        block_loop = PeriodicThread("map-reduce-repair", (repair_blocks, self.ring.pause_s))
        record_loop = PeriodicThread(
            "map-reduce-record-care", (records.step, lambda: records.interval_s)
        )
        block_loop.start()
        record_loop.start()
        # The callbacks run in reverse order: first the records are moved, then the blocks are
        # handed over, and finally the node leaves the ring.
        for closer in (blocks.hand_over, block_loop.close, blocks.stop):
            closers.callback(closer)
        closers.callback(records.leave, self._handover_s_max)
        for closer in (record_loop.close, records.stop):
            closers.callback(closer)
